//! WebSocket clients through the binary, with a codec that is not ours: what they must not be able to do, and how they are
//! told to go. Answers and texts are held against nats-server in `tests/clients/python/test_websocket.py`.

use flate2::{Compress, Compression, FlushCompress};
use futures_util::{SinkExt, StreamExt};
use natterjack_tests::{
    Noise, Options, Outcome, RawConnection, Server, eventually, free_ports, settled, still_served, within,
};
use rustix::process::Signal;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::http::HeaderValue;
use tokio_tungstenite::{WebSocketStream, client_async};

const LIMIT: Duration = Duration::from_secs(10);

/// A configuration with a port for WebSocket clients.
fn config(port: u16, more: &str) -> String {
    format!("websocket {{ listen: \"127.0.0.1:{port}\", no_tls: true, {more} }}\n")
}

struct Page(WebSocketStream<TcpStream>);

impl Page {
    async fn open(port: u16) -> Outcome<Self> {
        Self::open_at(port, "").await
    }

    async fn open_at(port: u16, path: &str) -> Outcome<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port)).await?;
        let mut request = format!("ws://127.0.0.1:{port}{path}").into_client_request()?;
        if path.ends_with("/mqtt") {
            let headers = request.headers_mut();
            headers.insert("Sec-WebSocket-Protocol", HeaderValue::from_static("mqtt"));
        }
        let (socket, _) = client_async(request, stream).await?;
        Ok(Self(socket))
    }

    async fn say(&mut self, text: &str) -> Outcome {
        Ok(self.0.send(Message::binary(text.as_bytes().to_vec())).await?)
    }

    /// The server's output up to `end`, or until it closes; a close frame as its number and text.
    async fn until(&mut self, end: &str) -> Outcome<String> {
        let mut said = String::new();
        let listen = async {
            while !said.contains(end) {
                match self.0.next().await {
                    Some(Ok(Message::Close(Some(frame)))) => {
                        said += &format!("<{} {}>", u16::from(frame.code), frame.reason);
                    }
                    Some(Ok(message)) => said += &String::from_utf8_lossy(&message.into_data()),
                    Some(Err(_)) | None => break,
                }
            }
            Ok(())
        };
        within(end, LIMIT, listen).await?;
        Ok(said)
    }
}

/// A request that opens a WebSocket, as text.
fn request(more: &str) -> String {
    format!(
        "GET / HTTP/1.1\r\nHost: h\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n\
         Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n{more}\r\n"
    )
}

/// Sends `bytes` and reads until the server closes; a reset is a close.
async fn exchange(port: u16, bytes: &[u8]) -> Outcome<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    // The server may close before it has read everything.
    let _sent = stream.write_all(bytes).await;
    let mut said = Vec::new();
    within("the end of the connection", LIMIT, async {
        let _reset = stream.read_to_end(&mut said).await;
        Ok(())
    })
    .await?;
    Ok(String::from_utf8_lossy(&said).into_owned())
}

#[tokio::test]
async fn pages_and_programs_talk() -> Outcome {
    let port = free_ports(1)?[0];
    let server = Server::with_config(&config(port, "")).await?;
    let client = server.client().await?;
    let mut inbox = client.subscribe("from.page").await?;
    settled(&client).await?;
    let mut page = Page::open(port).await?;
    assert!(page.until("\r\n").await?.starts_with("INFO {"));
    page.say("CONNECT {\"verbose\":false}\r\nSUB to.page 1\r\nPUB from.page 5\r\nhe")
        .await?;
    page.say("llo\r\nPING\r\n").await?;
    page.until("PONG").await?;
    let message = within("the message", LIMIT, async { Ok(inbox.next().await) }).await?;
    assert_eq!(message.ok_or("closed")?.payload[..], b"hello"[..]);
    client.publish("to.page", "x".repeat(1 << 20).into()).await?;
    let said = page.until("x\r\n").await?;
    assert_eq!(said.len(), "MSG to.page 1 1048576\r\n\r\n".len() + (1 << 20));
    page.0.send(Message::Ping(b"there?".to_vec().into())).await?;
    assert_eq!(page.until("?").await?, "there?");
    page.say("PUB a 2000000\r\n").await?;
    let said = page.until(">").await?;
    let wanted = "-ERR 'Maximum Payload Violation'\r\n<1009 Maximum Message Payload Exceeded>";
    assert_eq!(said, wanted);
    Ok(())
}

#[tokio::test]
async fn input_before_a_login_is_bounded() -> Outcome {
    let port = free_ports(1)?[0];
    let users = "authorization { user: u, password: p, timeout: 1 }\n";
    let more = "compression: true, handshake_timeout: \"300ms\"";
    let server = Server::with_config(&(config(port, more) + users)).await?;
    let said = exchange(
        port,
        request(&format!("X: {}\r\n", "x".repeat(1_100_000))).as_bytes(),
    )
    .await?;
    assert!(said.is_empty() || said.starts_with("HTTP/1.1 431 "), "{said}");
    assert_eq!(exchange(port, b"GET / HTTP/1.1\r\n").await?, "", "half a request");
    // A long message that never ends, and one that is small until it is unpacked.
    let endless = [
        &b"\x82\xff\x7f\xff\xff\xff\xff\xff\xff\xff\0\0\0\0CONNECT "[..],
        &[b'x'; 40_000],
    ]
    .concat();
    let mut packed = Vec::with_capacity(1 << 20);
    Compress::new(Compression::best(), false).compress_vec(
        &b"CONNECT ".repeat(8 << 20),
        &mut packed,
        FlushCompress::Sync,
    )?;
    packed.truncate(60_000);
    let length = u16::try_from(packed.len())?.to_be_bytes();
    let bomb = [&[0xc2, 0xfe][..], &length, &[0; 4], &packed].concat();
    for frame in [endless, bomb] {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream
            .write_all(request("Sec-WebSocket-Extensions: permessage-deflate\r\n").as_bytes())
            .await?;
        let mut answer = vec![0; 4096];
        within("INFO", LIMIT, async {
            let mut len = 0;
            while !String::from_utf8_lossy(&answer[..len]).contains("\r\n\r\n") || len < 300 {
                len += stream.read(&mut answer[len..]).await?;
            }
            Ok(())
        })
        .await?;
        let _cut_off = stream.write_all(&frame).await;
        within("the end", LIMIT, async {
            let mut rest = Vec::new();
            let _reset = stream.read_to_end(&mut rest).await;
            Ok(())
        })
        .await?;
    }
    eventually("both refusals", LIMIT, || async {
        let refused = server.log()?.matches("maximum control line exceeded").count();
        Ok((refused >= 2).then_some(()))
    })
    .await?;
    let options = async_nats::ConnectOptions::with_user_and_password("u".into(), "p".into());
    still_served(&options.connect(server.url()).await?).await
}

#[tokio::test]
async fn credentials_are_found_among_large_cookies() -> Outcome {
    let port = free_ports(1)?[0];
    let users = "authorization { user: u, password: p }\n";
    let _server = Server::with_config(&(config(port, "user_cookie: u, pass_cookie: p") + users)).await?;
    let mut request = format!("ws://127.0.0.1:{port}").into_client_request()?;
    let other = HeaderValue::from_str(&format!("sso={}", "x".repeat(2000)))?;
    for _ in 0..200 {
        request.headers_mut().append("Cookie", other.clone());
    }
    request
        .headers_mut()
        .append("Cookie", HeaderValue::from_static("u=u; p=p"));
    let stream = TcpStream::connect(("127.0.0.1", port)).await?;
    let mut page = Page(client_async(request, stream).await?.0);
    page.say("CONNECT {}\r\nPING\r\n").await?;
    assert!(page.until("PONG").await?.contains("PONG"));
    Ok(())
}

#[tokio::test]
async fn cookies_do_not_log_in_the_pages_of_other_sites() -> Outcome {
    let port = free_ports(1)?[0];
    let server =
        Server::with_config(&(config(port, "token_cookie: t") + "authorization { token: s3cret }")).await?;
    for (origin, connect, answer) in [
        ("http://127.0.0.1:3000", "{}", "PONG"),
        ("https://example.org", "{}", "Authorization Violation"),
        ("https://example.org", r#"{"auth_token":"s3cret"}"#, "PONG"),
    ] {
        let mut request = format!("ws://127.0.0.1:{port}").into_client_request()?;
        let headers = request.headers_mut();
        headers.insert("Origin", HeaderValue::from_static(origin));
        headers.insert("Cookie", HeaderValue::from_static("t=s3cret"));
        let stream = TcpStream::connect(("127.0.0.1", port)).await?;
        let mut page = Page(client_async(request, stream).await?.0);
        page.say(&format!("CONNECT {connect}\r\nPING\r\n")).await?;
        assert!(page.until("PONG").await?.contains(answer), "{origin} {connect}");
    }
    eventually("the reason in the log", LIMIT, || async {
        let reason = "cookies ignored: the page at \"https://example.org\" is on another site";
        Ok(server.log()?.contains(reason).then_some(()))
    })
    .await
}

#[tokio::test]
async fn frames_of_any_shape_are_harmless() -> Outcome {
    let port = free_ports(1)?[0];
    let server = Server::with_config(&config(port, "compression: true, handshake_timeout: 1")).await?;
    let witness = server.client().await?;
    let deflate = request("Sec-WebSocket-Extensions: permessage-deflate\r\n");
    let mut noise = Noise::new(7);
    for round in 0..200 {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.write_all(deflate.as_bytes()).await?;
        let mut first = [0; 64];
        within("the answer", LIMIT, async {
            Ok(stream.read_exact(&mut first).await?)
        })
        .await?;
        let mut frame = noise.bytes(round);
        if let [kind, length, ..] = &mut frame[..] {
            *kind = [0x82, 0xc2, 0x02, 0x89, 0x88, 0x80][round % 6];
            *length |= 0x80;
        }
        let _refused = stream.write_all(&frame).await;
    }
    let mqtt = exchange(port, request("").replace("GET /", "GET /mqtt").as_bytes()).await?;
    assert!(mqtt.starts_with("HTTP/1.1 404 "), "{mqtt}");
    still_served(&witness).await?;
    assert!(!server.log()?.contains("panic"));
    Ok(())
}

#[tokio::test]
async fn mqtt_comes_in_frames_of_any_size() -> Outcome {
    let port = free_ports(1)?[0];
    let users = "accounts { A { jetstream: enabled, users: [
        { user: m, password: p, allowed_connection_types: [MQTT_WS] }, { user: n, password: p } ] } }\n";
    let more = "user_cookie: u, authorization { timeout: 3 }";
    let mqtt = "mqtt { listen: \"127.0.0.1:-1\" }\n";
    let server = Server::with_config(&(config(port, more) + users + mqtt)).await?;
    let options = async_nats::ConnectOptions::with_user_and_password("n".into(), "p".into());
    let nats = options.connect(server.url()).await?;
    let mut heard = nats.subscribe("a.b").await?;
    settled(&nats).await?;
    let mut page = Page::open_at(port, "/any/mqtt").await?;
    let packets = [
        &b"\x10\x13\0\x04MQTT\x04\xc2\0\0\0\x01c\0\x01m\0\x01p"[..],
        b"\x82\x08\0\x07\0\x03c/d\0",
        b"\x30\x07\0\x03a/bhi",
        b"\xc0\0",
    ]
    .concat();
    for piece in packets.chunks(5) {
        page.0.send(Message::binary(piece.to_vec())).await?;
    }
    let said = page.until("\u{fffd}\0").await?;
    assert_eq!(said, "\u{20}\x02\0\0\u{fffd}\x03\0\x07\0\u{fffd}\0");
    let message = within("the message", LIMIT, async { Ok(heard.next().await) }).await?;
    assert_eq!(message.ok_or("closed")?.payload, "hi");
    nats.publish("c.d", "there".into()).await?;
    assert_eq!(page.until("there").await?, "0\x0a\0\x03c/dthere");
    // The same user has no other way in.
    let options = async_nats::ConnectOptions::with_user_and_password("m".into(), "p".into());
    assert!(options.connect(server.url()).await.is_err());
    assert!(server.log()?.contains("Listening for MQTT clients"));
    Ok(())
}

#[tokio::test]
async fn pages_learn_that_the_server_stops() -> Outcome {
    let port = free_ports(1)?[0];
    let limits = "lame_duck_duration: \"30s\", lame_duck_grace_period: \"100ms\"\n";
    let mut server = Server::with_config(&(config(port, "") + limits)).await?;
    let mut page = Page::open(port).await?;
    page.say("CONNECT {\"verbose\":false,\"protocol\":1}\r\nPING\r\n")
        .await?;
    page.until("connect_info").await?;
    server.signal(Signal::USR2)?;
    let said = page.until(">").await?;
    assert!(said.contains("\"ldm\":true"), "{said}");
    assert!(said.ends_with("<1001 Server Shutdown>"), "{said}");
    assert!(TcpStream::connect(("127.0.0.1", port)).await.is_err());
    assert!(server.ended(LIMIT).await?.success());
    Ok(())
}

#[tokio::test]
async fn clients_learn_of_the_ports_of_their_kind() -> Outcome {
    let ports = free_ports(3)?;
    let member = |name: &str, port: u16, cluster: String| Options {
        config: Some(format!(
            "{}server_name: {name}\ncluster {{ name: C, {cluster} }}\n",
            config(port, "")
        )),
        bare: true,
        ..Options::default()
    };
    let listen = format!("listen: \"127.0.0.1:{}\"", ports[2]);
    let server = Server::launch(member("a", ports[0], listen)).await?;
    let routes = format!(
        "listen: \"127.0.0.1:-1\", routes: [ \"nats://127.0.0.1:{}\" ]",
        ports[2]
    );
    let mut other = Server::launch(member("b", ports[1], routes)).await?;
    let mut both = [ports[0], ports[1]].map(|port| format!("\"127.0.0.1:{port}\""));
    both.sort();
    let both = format!("\"connect_urls\":[{}]", both.join(","));
    eventually("the other's address", LIMIT, || async {
        let said = Page::open(ports[0]).await?.until("\r\n").await?;
        Ok(said.contains(&both).then_some(()))
    })
    .await?;
    let greeting = RawConnection::greeting(server.address()).await?;
    assert!(!greeting.contains(&both), "{greeting}");
    assert!(greeting.contains("\"cluster\":\"C\""), "{greeting}");
    // Clients keep their list when an empty one comes: a server that is left alone names itself.
    other.kill().await?;
    let alone = format!("\"connect_urls\":[\"{}\"]", server.address());
    eventually("the list of one", LIMIT, || async {
        let greeting = RawConnection::greeting(server.address()).await?;
        Ok(greeting.contains(&alone).then_some(()))
    })
    .await
}
