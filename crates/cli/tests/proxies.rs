//! Connections through a SOCKS5 proxy, which the tests play themselves.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;

use crate::support::Server;
use crate::tool::{fails, ok};

fn read(stream: &mut TcpStream, count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    stream.read_exact(&mut bytes).unwrap();
    bytes
}

fn pass_on(mut from: TcpStream, mut to: TcpStream) {
    thread::spawn(move || {
        let _gone = std::io::copy(&mut from, &mut to);
        let _gone = to.shutdown(Shutdown::Write);
    });
}

/// Serves one client, who has to be `joe`.
fn serve(mut client: TcpStream) {
    let methods = usize::from(read(&mut client, 2)[1]);
    if !read(&mut client, methods).contains(&2) {
        client.write_all(&[5, 0xff]).unwrap();
        return;
    }
    client.write_all(&[5, 2]).unwrap();
    let user = usize::from(read(&mut client, 2)[1]);
    let user = read(&mut client, user);
    let password = usize::from(read(&mut client, 1)[0]);
    read(&mut client, password);
    let is_known = user == b"joe";
    client.write_all(&[1, u8::from(!is_known)]).unwrap();
    if !is_known {
        return;
    }
    let kind = read(&mut client, 4)[3];
    let host = match kind {
        1 => {
            let ip: [u8; 4] = read(&mut client, 4).try_into().unwrap();
            std::net::Ipv4Addr::from(ip).to_string()
        }
        _ => {
            let length = usize::from(read(&mut client, 1)[0]);
            String::from_utf8(read(&mut client, length)).unwrap()
        }
    };
    let port = read(&mut client, 2);
    let port = u16::from_be_bytes([port[0], port[1]]);
    let server = TcpStream::connect((host.as_str(), port)).unwrap();
    client.write_all(&[5, 0, 0, 1, 0, 0, 0, 0, 0, 0]).unwrap();
    pass_on(client.try_clone().unwrap(), server.try_clone().unwrap());
    pass_on(server, client);
}

#[test]
fn a_socks_proxy_leads_to_the_server() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for client in listener.incoming() {
            thread::spawn(|| serve(client.unwrap()));
        }
    });
    let server = Server::start();
    ok(
        &server,
        &format!("pub a b --socks-proxy socks5://joe:secret@127.0.0.1:{port}"),
    );
    let refused = fails(
        &server,
        &format!("pub a b --socks-proxy socks5://ann:secret@127.0.0.1:{port}"),
    );
    assert!(refused.contains("wrong user or password"), "{refused}");
    let refused = fails(
        &server,
        &format!("pub a b --socks-proxy socks5://127.0.0.1:{port}"),
    );
    assert!(refused.contains("unsupported authentication method"), "{refused}");
    assert!(fails(&server, "pub a b --socks-proxy http://127.0.0.1:1").contains("SOCKS proxy"));
}
