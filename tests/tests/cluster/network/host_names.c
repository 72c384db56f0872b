/* A slow resolver for LD_PRELOAD: after 1.5 s, `all.test` is 127.0.0.2 to 127.0.0.4. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <string.h>
#include <unistd.h>

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
    __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
    if (!name || strcmp(name, "all.test")) return real(name, service, hints, found);
    usleep(1500000);
    const char *addresses[] = {"127.0.0.2", "127.0.0.3", "127.0.0.4"};
    for (int n = 0; n < 3; n++) {
        int error = real(addresses[n], service, hints, found);
        if (error) return error;
        while (*found) found = &(*found)->ai_next;
    }
    return 0;
}
