//! The text of `--help`.

/// The text that `-h` prints.
pub const USAGE: &str = "\
Usage: natterjack-server [options]
       natterjack-server fsck <store_dir> [--export <file>] [--repair] [--json] [-c <file with the key>]
       natterjack-server import <nats-server's store_dir>... --to <store_dir> [-c <file with the key>]
       natterjack-server export <store_dir> --to <nats-server's store_dir> [-c <file with the key>]

Server Options:
    -a, --addr, --net <host>         Listen on this address (default: 0.0.0.0)
    -p, --port <port>                Listen on this port (default: 4222, -1 for a free one)
    -n, --name, --server_name <name> Name of the server (default: its id)
    -P, --pid <file>                 Write the process id to a file
    -m, --http_port <port>           Monitoring over HTTP on this port
    -ms, --https_port <port>         Monitoring over HTTPS on this port
    -c, --config <file>              Configuration file
    -t                               Check the configuration file and exit
        --explain-config             List each option with its value and where that comes from, and exit
    -sl, --signal <signal>[=<pid>]   Send a signal to a running server:
                                     ldm, stop, quit, term, reopen, reload
        --client_advertise <string>  Address that clients are told
        --ports_file_dir <dir>       Write a file with the ports in use to this folder

Logging Options:
    -l, --log <file>                 Log to a file
    -s, --syslog                     Log to the syslog daemon of this machine
    -r, --remote_syslog <url>        Log to a syslog daemon: udp://, tcp:// or unix://
    -T, --logtime                    Put the time before log lines (default: true)
        --logtime_utc                In UTC
        --log_size_limit <bytes>     Rotate the log file beyond this size
    -D, --debug                      Log debugging lines
    -V, --trace                      Log the protocol
    -VV                              Log the protocol, system account included
    -DV                              Both -D and -V
    -DVV                             Both -D and -VV
        --max_traced_msg_len <n>     Show so much of traced payloads (default: all)

JetStream Options:
    -js, --jetstream                 Turn JetStream on
    -sd, --store_dir <dir>           Folder for its data

Authorization Options:
        --user <user>                User that clients need
        --pass <password>            Password that clients need
        --auth <token>               Token that clients need

TLS Options:
        --tls                        Clients must use TLS
        --tlscert <file>             Certificate of the server, PEM
        --tlskey <file>              Its private key, PEM
        --tlsverify                  Clients must show a certificate
        --tlscacert <file>           Authorities that clients' certificates may come from

Cluster Options:
        --cluster <url>              Listen for other servers here: nats://<user>:<password>@<host>:<port>
        --cluster_name <name>        Name of the cluster
        --routes <url,…>             Connect to these servers
        --cluster_advertise <string> Address that other servers are told
        --no_advertise               Do not tell clients of other servers
        --connect_retries <n>        Attempts to reach a server that others told of

Common Options:
    -h, --help                       Show this text
    -v, --version                    Show the version
";
