//! Tests the security of gossip datagrams: encryption, replayed and forged packets, and secret rotation.

use std::fs;
use std::net::UdpSocket;
use std::time::Instant;

use base64::prelude::*;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce};
use ring::{hkdf, hmac};
use serde_json::{Value, json};

use crate::support::keys::bearer;
use crate::support::ports::free_port;
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::tap::Tap;
use crate::support::web::request;
use crate::support::{DEADLINE, LineClient, NodeProcess, wait_for, wait_until};

const PROTECTED: &str = "--secret-file secret";
const HEARTBEAT: &str = r#"{"TASK":"HEARTBEAT"}"#;

/// Derives the packet cipher as docs/protocol/auth.md describes, without sharing code with the node.
fn cipher(secret: &str, salt: &[u8]) -> (LessSafeKey, Nonce) {
    let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(secret.trim().as_bytes());
    let key = extracted.expand(&[b"mutirao gossip"], &CHACHA20_POLY1305).unwrap();
    (LessSafeKey::new(key.into()), Nonce::assume_unique_for_key([0; 12]))
}

fn encode(secret: Option<&str>, packet: &Value) -> Vec<u8> {
    let mut bytes = packet.to_string().into_bytes();
    let Some((key, nonce)) = secret.map(|secret| cipher(secret, &[1; 24])) else { return bytes };
    key.seal_in_place_append_tag(nonce, Aad::from([1]), &mut bytes).unwrap();
    [vec![1; 25], bytes].concat()
}

fn decode(secret: Option<&str>, bytes: &[u8]) -> Option<Value> {
    let Some((key, nonce)) = secret.map(|it| cipher(it, &bytes[1..25])) else {
        return serde_json::from_slice(bytes).ok();
    };
    serde_json::from_slice(key.open_in_place(nonce, Aad::from([1]), &mut bytes[25..].to_vec()).ok()?).ok()
}

/// The sum of all metric series whose name starts with `name`.
fn metric(node: &NodeProcess, token: &str, name: &str) -> u64 {
    let page = request(node.port, "GET /metrics", &[&bearer(token)], "");
    let series = page.text().lines().filter(|line| line.starts_with(&format!("mutirao_{name}")));
    series.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).reduce(|a, b| a + b).expect(name)
}

fn received(node: &NodeProcess, token: &str, result: &str) -> u64 {
    metric(node, token, &format!("gossip_packets_received_total{{result=\"{result}\""))
}

fn socket_to(node: &NodeProcess) -> UdpSocket {
    node.assert_healthy();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.connect(node.address()).unwrap();
    socket.set_read_timeout(Some(DEADLINE)).unwrap();
    socket
}

/// Builds an echo request of the given size, with that size as its payload.
fn echo(bytes: usize) -> Vec<u8> {
    format!("{:bytes$}", format!(r#"{{"ECHO":"{bytes:016}"}}"#)).into_bytes()
}

#[test]
#[cfg(unix)]
fn a_capture_shows_members_and_their_goodbye_as_json_unless_there_is_a_secret() {
    let site = SecuredDir::new();
    let text = fs::read_to_string(site.path("secret")).unwrap();
    for (options, secret) in [("", None), (PROTECTED, Some(text.as_str()))] {
        let tap = Tap::start(&site, options);
        // Use an interval long enough that the peer does not fall back to TCP on a slow machine.
        let port = free_port();
        let peer = site.spawn(&format!("{options} --peer {} --port {port} --ephemeral --interval 4", tap.address));
        let peer = NodeProcess::listening(peer, port).unwrap();
        let id = peer.server_id();
        let packets = || tap.state().captured.iter().map(|it| decode(secret, it).unwrap()).collect::<Vec<_>>();
        wait_until("an answer to a probe", || packets().iter().any(|it| it["GOSSIP"] == "ACK" && it["FROM"] == id));
        peer.process.signal(rustix::process::Signal::TERM);
        wait_until("the goodbye", || packets().iter().any(|it| it["MEMBERS"].to_string().contains("LEFT")));
        for bytes in &tap.state().captured {
            let readable = [&id, "GOSSIP"].map(|word| String::from_utf8_lossy(bytes).contains(word));
            assert!(bytes.len() < 1400 && readable == [secret.is_none(); 2], "{bytes:?}");
        }
    }
}

fn flood(options: &str) {
    let site = SecuredDir::new();
    let text = fs::read_to_string(site.path("secret")).unwrap();
    let token = site.token("token", "--role admin");
    let secret = (options == PROTECTED).then_some(text.as_str());
    let tap = Tap::start(&site, &format!("{options} --timeout 600"));
    let peer = site.node(&format!("{options} --timeout 600 --peer {}", tap.address));
    let node = &tap.node;
    let socket = socket_to(&tap.node);
    wait_until("real packets", || received(node, &token, "accepted") >= 10);
    // Block the peer's UDP traffic, so that all further datagrams come from this test.
    tap.state().max_bytes = 0;
    let captured = tap.state().captured.clone();
    let arrived = || metric(node, &token, "gossip_packets_received_total");
    wait_until("all were read", || arrived() == captured.len() as u64);
    let members = || metric(node, &token, "gossip_members");
    let state = || {
        let nodes = request(node.port, "GET /tasks/nodes", &[&bearer(&token)], "").json();
        let nodes = nodes["NODES"].as_array().unwrap().iter().map(|it| json!([it["KEY"], it["STATUS"]]));
        (received(node, &token, "accepted"), members(), Value::from_iter(nodes))
    };
    let before = wait_for("a live peer", || Some(state()).filter(|it| it.2[0][1] == "ALIVE"));

    // This forged packet would add a member.
    let mut forgery = decode(secret, &captured[0]).unwrap();
    let guess = "0123456789abcdef";
    let profile = json!({"VERSION": 1, "RUN": guess, "NAME": "x", "GROUP": "x", "ADDRESS": peer.address()});
    forgery["MEMBERS"] = json!([{"SERVER_ID": guess, "INCARNATION": 1, "STATE": "ALIVE", "PROFILE": profile}]);
    forgery["GOSSIP"] = json!("PING");
    forgery["SEQ"] = json!(1_000_000_000);
    let mut forged = vec![encode(Some("another secret"), &forgery), vec![b'['; 1300], vec![1; 1500]];
    forged.extend(secret.map(|_| encode(None, &forgery)));
    forged.extend(["TO", "RUN", "FROM"].map(|key| {
        let mut guessed = forgery.clone();
        guessed[key] = json!(guess);
        encode(secret, &guessed)
    }));
    let forgery = encode(secret, &forgery);

    let started = Instant::now();
    let mut client = node.client();
    let mut answers = 0;
    let mut buffer = [0; 2048];
    socket.set_nonblocking(true).unwrap();
    for batch in 0..2500 {
        for nth in batch * 10..(batch + 1) * 10 {
            let mut changed = forgery.clone();
            changed[nth % forgery.len()] ^= 0x80;
            for bytes in [
                &captured[nth % captured.len()],
                &forged[nth % forged.len()],
                &changed,
                &forgery[..nth % forgery.len()],
            ] {
                socket.send(bytes).unwrap();
            }
        }
        socket.send(&echo(27 + batch % 100)).unwrap();
        // The node must keep serving. Waiting for its answer also keeps its socket from overflowing.
        assert_eq!(client.ask(HEARTBEAT)["RESPONSE"], "ALIVE");
        while let Ok(count) = socket.recv(&mut buffer) {
            let answer = decode(None, &buffer[..count]).expect("only echoes are answered");
            assert!(count <= answer["ECHO"].as_str().unwrap().parse().unwrap(), "{answer}");
            answers += 1;
        }
    }
    wait_until("all have arrived", || arrived() >= captured.len() as u64 + 100_000);
    assert!((1..=32 * (started.elapsed().as_secs() + 2)).contains(&answers), "{answers} echoes");
    assert!(received(node, &token, "rejected") >= 25_000, "replays can be read, so the core has judged them");
    assert_eq!(state(), before);
    socket.send(&forgery).unwrap();
    wait_until("the lie works with the right runs and the right secret", || members() == 3);
}

#[test]
#[ignore = "sends 100,000 packets: .ci/run ignored"]
fn a_hundred_thousand_replayed_or_forged_packets_change_nothing_without_a_secret() {
    flood("");
}

#[test]
#[ignore = "sends 100,000 packets: .ci/run ignored"]
fn a_hundred_thousand_replayed_or_forged_packets_change_nothing_with_a_secret() {
    flood(PROTECTED);
}

#[test]
fn a_master_on_the_port_of_discovery_leaves_it_to_discovery() {
    let port = free_port();
    let node = NodeProcess::start_on(port, &["--ephemeral", "--discovery", &port.to_string()]);
    wait_for_stderr(&node.process, "gossip: TCP only, because this UDP port is reserved for discovery");
    let socket = socket_to(&node);
    let mut buffer = [0; 2048];
    socket.send(br#"{"TYPE":"DISCOVERY","WORKER_UUID":"w"}"#).unwrap();
    let count = socket.recv(&mut buffer).unwrap();
    assert_eq!(decode(None, &buffer[..count]).unwrap()["TYPE"], "DISCOVERY_REPLY");
    crate::doctor::finds(&SecuredDir::new(), &node.address(), "udp WARNING", "another --port");
}

/// Opens a connection and obtains an authentication challenge. Returns the connection, and the PROVE message for
/// `secret`.
fn challenged(node: &NodeProcess, secret: &str) -> (LineClient, String) {
    let sign = |key: &str, text: &str| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), text.as_bytes());
    let key = format!("node.{}", BASE64_URL_SAFE_NO_PAD.encode(sign(secret.trim(), "node")));
    let hex = |text: &str| data_encoding::HEXLOWER.encode(sign(&key, text).as_ref());
    let mut client = node.client();
    let nonce = "a".repeat(24) + &hex(&"a".repeat(24))[..8];
    let answer = client.ask(&json!({"TASK": "AUTH", "ACTION": "CHALLENGE", "NONCE": nonce}).to_string());
    let proof = hex(&format!("caller {} {nonce} ", answer["NONCE"].as_str().unwrap()));
    (client, json!({"TASK": "AUTH", "ACTION": "PROVE", "PROOF": proof}).to_string())
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_running_cluster_replaces_its_secret_and_then_refuses_the_old_one() {
    let site = SecuredDir::new();
    let new = "a secret may have\nmore than one line of text\n";
    let old = fs::read_to_string(site.path("secret")).unwrap();
    let old_token = site.token("token", "--role admin");
    let write = |name: &str, text: &str| fs::write(site.path(name), text).unwrap();
    let files = ["a", "b"];
    files.iter().for_each(|file| write(file, &old));
    let tap = Tap::start(&site, "--secret-file a");
    let others = files.map(|file| site.node(&format!("--secret-file {file} --peer {}", tap.address)));
    let worker = site.node(&format!("worker --secret-file b --master {}", tap.address));
    let first = &tap.node;
    let all = [&tap.node, &others[0], &others[1], &worker];
    let secrets = |node: &NodeProcess| node.ask(r#"{"TASK":"DOCTOR"}"#)["SECRETS"].as_array().unwrap().clone();
    let old_fingerprint = secrets(first).remove(0);
    let works = |token: &str| {
        for node in &all[..3] {
            let before = received(node, token, "accepted");
            wait_until("more packets", || received(node, token, "accepted") > before + 3);
            wait_until("three members", || metric(node, token, "gossip_members{state=\"ALIVE\"") == 3);
            assert_eq!(metric(node, token, "events_total{event=\"PEER_TIMEOUT\""), 0);
            assert_eq!(received(node, token, "unreadable"), 0);
        }
        site.ok(&format!(r#"submit --to {} --secret-file a --wait primes.count {{"n":9}}"#, tap.address));
    };
    works(&old_token);

    for file in files {
        fs::create_dir(site.path(&format!("{file}.accepted"))).unwrap();
        write(&format!("{file}.accepted/old"), &old);
        write(&format!("{file}.accepted/new"), new);
    }
    wait_until("all accept both", || all.iter().all(|node| secrets(node).len() == 2));

    write("a", new);
    wait_until("one has switched", || secrets(first)[0] != old_fingerprint);
    works(&old_token);
    crate::doctor::finds(&site, &format!("{} --secret-file a", tap.address), "secret WARNING", "rotation");
    site.token("worker", "--role worker");
    let late = site.node(&format!("worker --token-file worker --master {}", tap.address));
    wait_until("an old worker token still works", || metric(first, &old_token, "workers{") == 2);
    let exchanged = request(first.port, "POST /auth/token", &[&bearer(&old_token)], "{}").json();

    write("b", new);
    wait_until("all have switched", || all.iter().all(|node| secrets(node)[0] != old_fingerprint));
    let new_token = site.ok("admin token --secret-file a --role admin").trim().to_owned();
    works(&new_token);
    let [(mut as_node, proof), (half_way, _)] = [(); 2].map(|()| challenged(first, &old));
    let mut as_client = first.client();
    assert_eq!(as_node.ask(&proof)["PERMISSIONS"][5], "node");
    assert_eq!(as_client.ask(&json!({"TASK": "HELLO", "TOKEN": old_token}).to_string())["RESPONSE"], "OK");

    files.iter().for_each(|file| fs::remove_dir_all(site.path(&format!("{file}.accepted"))).unwrap());
    wait_until("all accept only the new one", || all.iter().all(|node| secrets(node).len() == 1));
    works(&new_token);
    assert_eq!(worker.process.stderr.text().matches("WORKER_JOINED").count(), 1, "it has kept its connection");
    assert_eq!([as_node, half_way, as_client].map(|mut it| it.until_closed().len()), [0, 0, 1]);
    wait_for_stderr(&late.process, "did not prove");
    let (mut again, proof) = challenged(first, &old);
    assert_eq!(again.ask(&proof)["ERROR"], "UNAUTHORIZED");
    for token in [&old_token, exchanged["access_token"].as_str().unwrap()] {
        assert_eq!(request(first.port, "GET /ping", &[&bearer(token)], "").status, 401);
    }
    let last = decode(Some(new), tap.state().captured.last().unwrap()).unwrap();
    socket_to(first).send(&encode(Some(&old), &last)).unwrap();
    wait_until("the old secret opens no packet", || received(first, &new_token, "unreadable") == 1);
    for log in all.map(|node| node.process.stderr.text()) {
        assert!(!log.contains(old.trim()) && !log.contains("more than one line"));
    }
}

#[test]
fn mistakes_in_a_rotation_are_named_and_change_nothing() {
    let site = SecuredDir::new();
    let token = site.token("token", "--role admin");
    fs::copy(site.path("secret"), site.path("copy")).unwrap();
    let nodes = [PROTECTED, "--secret-file copy"].map(|options| site.node(options));
    fs::write(site.path("copy"), "x".repeat(32)).unwrap();
    fs::create_dir(site.path("secret.accepted")).unwrap();
    fs::write(site.path("secret.accepted/0"), "short").unwrap();
    for (node, complaint) in nodes.iter().zip(["0: the secret has 5 bytes", "needs a restart"]) {
        wait_for_stderr(&node.process, complaint);
        assert_eq!(request(node.port, "GET /ping", &[&bearer(&token)], "").status, 200);
    }
    (0..4).for_each(|nth| fs::write(site.path(&format!("secret.accepted/{nth}")), format!("{nth:032}")).unwrap());
    site.fails("--secret-file secret --port 0", 2, "at most 3 other secrets");
}
