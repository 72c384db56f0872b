//! The text of `--help`.

/// The text that `-h` prints.
pub const USAGE: &str = "\
Usage: natterjack-server [options]
       natterjack-server fsck <store_dir> [--export <file>] [--repair] [--json] [-c <config with the key>]
       natterjack-server import <nats-server's store_dir>... --to <store_dir> [-c <config with the key>] [--replace | --skip] [--keep-replicas]
       natterjack-server export <store_dir> --to <nats-server's store_dir> [-c <config with the key>]

Server Options:
    -a, --addr, --net <host>         Listen on this address (default: 0.0.0.0)
    -p, --port <port>                Listen on this port (default: 4222, -1 for a random port)
    -n, --name, --server_name <name> Name of the server (default: its id)
    -P, --pid <file>                 Write the process id to a file
    -m, --http_port <port>           Monitoring over HTTP on this port
    -ms, --https_port <port>         Monitoring over HTTPS on this port
    -c, --config <file>              Configuration file
    -t                               Check the configuration file and exit
        --test_reload <file>         With -t: check that a reload can change to this file (3: needs a restart)
        --explain-config             List each option with its value and origin, and exit
    -sl, --signal <signal>[=<pid>]   Send a signal to a running server:
                                     ldm, stop, quit, term, reopen, reload
        --client_advertise <string>  Address to advertise to clients
        --ports_file_dir <dir>       Write a file with the ports in use to this directory

Logging Options:
    -l, --log <file>                 Log to a file
    -s, --syslog                     Log to the syslog daemon of this machine
    -r, --remote_syslog <url>        Log to a syslog daemon: udp://, tcp:// or unix://
    -T, --logtime                    Timestamp log lines (default: true)
        --logtime_utc                Use UTC timestamps
        --log_size_limit <bytes>     Rotate the log file beyond this size
    -D, --debug                      Enable debug logging
    -V, --trace                      Trace the protocol
    -VV                              Trace the protocol, including the system account
    -DV                              Both -D and -V
    -DVV                             Both -D and -VV
        --max_traced_msg_len <n>     Maximum payload bytes shown in traces (default: all)

JetStream Options:
    -js, --jetstream                 Enable JetStream
    -sd, --store_dir <dir>           JetStream storage directory

Authorization Options:
        --user <user>                User required of clients
        --pass <password>            Password required of clients
        --auth <token>               Token required of clients

TLS Options:
        --tls                        Clients must use TLS
        --tlscert <file>             Server certificate (PEM)
        --tlskey <file>              Private key of the server certificate (PEM)
        --tlsverify[=optional]       Clients must, or may, present a certificate
        --tlscacert <file>           CA certificates for verifying clients

Cluster Options:
        --cluster <url>              Listen for routes at nats://<user>:<password>@<host>:<port>
        --cluster_name <name>        Name of the cluster
        --routes <url,…>             Connect to these servers
        --cluster_advertise <string> Address to advertise to other servers
        --no_advertise               Do not advertise other servers to clients
        --connect_retries <n>        Connection retries for discovered servers

Common Options:
    -h, --help                       Show this text
    -v, --version                    Show the version
";
