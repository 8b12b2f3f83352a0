//! Tests shared values through each user interface: the CLI, HTTP, `Client` and `Member`.

use std::io::{BufRead, Read};
use std::time::Duration;

use mutirao::settings::StatePlace;
use mutirao::{Change, Client, Error, Member, Secret, StartError, TokenRequest, TokenRole, Value};

use crate::support::farm::TestMaster;
use crate::support::ports::free_port;
use crate::support::process::{NodeProcess, TestProcess, command, fails, run};
use crate::support::wait_until;
use crate::support::web::{HttpConn, get, request, request_text, send};

const MIB: usize = 1 << 20;

fn binary(size: usize) -> Vec<u8> {
    (0..=250).cycle().take(size).collect()
}

/// Sends a request head with `Expect: 100-continue`. Returns the status of the first response, and the connection.
fn announce(port: u16, what: &str, fields: &str) -> (u16, HttpConn) {
    let mut stream =
        send(port, format!("{what} HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\n{fields}\r\n\r\n"));
    (stream.response().status, stream)
}

fn upload(port: u16, fields: &str, body: &[u8]) -> u16 {
    let (status, mut stream) = announce(port, "PUT /values/a/long", fields);
    assert_eq!(status, 100);
    stream.send(body);
    stream.response().status
}

#[test]
fn commands_keep_every_byte_and_name_what_is_wrong() {
    let node = NodeProcess::start(&[]);
    let dir = tempfile::tempdir().unwrap();
    let to = format!("--to={}", node.address());
    let file = dir.path().join("value");
    let from_file = format!("@{}", file.display());
    let out = |args: &[&str]| {
        let output = run([args, &[&to]].concat());
        assert!(output.status.success(), "{args:?}: {output:?}");
        output.stdout
    };
    for value in [binary(MIB), vec![], vec![0; 50_000], "€\"".repeat(30_000).into_bytes()] {
        std::fs::write(&file, &value).unwrap();
        out(&["value", "set", "a/file", &from_file]);
        assert!(out(&["value", "show", "a/file"]) == value, "{} bytes", value.len());
    }
    command(["value", "set", "a/in", "@-", "--ttl=1d", &to])
        .stdin(std::fs::File::open(&file).unwrap())
        .output()
        .unwrap();
    let line: Value = serde_json::from_slice(&out(&["value", "show", "a/in", "--json"])).unwrap();
    assert!(line["VALUE"] == "€\"".repeat(30_000) && line["TTL_MS"].as_u64() > Some(80_000_000));
    out(&["value", "set", "b", "@@ana\x1b[2J"]);
    assert_eq!(out(&["value", "show", "b"]), b"@ana\x1b[2J");
    #[cfg(unix)]
    {
        let terminal = crate::support::terminal::Terminal::start(&command(["value", "show", "b", &to]), 80, 24);
        wait_until("the escaped value", || terminal.screen().rows().concat().contains("@ana\\u001b[2J"));
    }
    assert_eq!(out(&["value", "ls", "a/"]), b"a/file\na/in\n");
    out(&["value", "rm", "b"]);

    std::fs::write(&file, binary(MIB + 1)).unwrap();
    for (args, code, cause) in [
        (&["value", "set", "b", &from_file][..], 2, "longer than 1 MiB"),
        (&["value", "set", "b", "@missing"], 2, "cannot read @missing"),
        (&["value", "set", "b", "x", "--ttl=0"], 2, "1ms to 365d"),
        (&["value", "set", "b"], 2, "VALUE"),
        (&["value", "show", "b"], 1, "`b` has no value"),
    ] {
        fails([args, &[&to]].concat(), code, cause);
    }
}

#[test]
fn a_watch_reports_only_what_has_changed_while_it_was_cut_off() {
    let mut master = TestMaster::start(&[]);
    let mut client = Client::new(master.address()).unwrap();
    for key in ["a/changes", "a/goes", "a/stays", "b"] {
        client.publish(key, "1\n").unwrap();
    }
    let watcher = TestProcess::spawn(&mut command(["value", "watch", "a/", "--to", &master.address()]));
    let mut changes = client.watch("a/").unwrap().filter_map(Result::ok).map(|change| match change {
        Change::Published(entry) => Some((entry.key, Some(entry.value.unwrap().len()))),
        Change::Removed { key, .. } => Some((key, None)),
        Change::Current => None,
    });
    let mut until_current = || changes.by_ref().map_while(|change| change).collect::<Vec<_>>();
    assert_eq!(until_current().len(), 3);
    wait_until("the first values", || watcher.stdout.lines().len() == 3);
    assert!(watcher.stdout.text().contains("a/stays = 1\\n"));

    master.crash();
    client.publish("a/changes", binary(102_400)).unwrap();
    client.delete("a/goes").unwrap();
    assert_eq!(until_current(), [("a/changes".into(), Some(102_400)), ("a/goes".into(), None)]);
    wait_until("both changes", || watcher.stdout.lines()[3..] == ["a/changes (100.0 KiB)", "a/goes removed"]);
}

#[test]
fn http_stores_raw_bodies_and_streams_changes() {
    let node = NodeProcess::start(&[]);
    let mut stream = send(node.port, request_text("GET /watch?prefix=p/", &[], ""));
    assert_eq!(stream.head().field("content-type"), Some("text/event-stream"));
    let mut events = stream.0.lines().filter_map(|line| line.unwrap().strip_prefix("data: ")?.parse::<Value>().ok());
    assert_eq!(events.next().unwrap()["EVENT"], "CURRENT");

    assert_eq!(upload(node.port, "Content-Length: 1048576", &binary(MIB)), 200);
    assert!(get(node.port, "/values/a%2Flong").body == binary(MIB));
    let chunked = [b"20000\r\n", &binary(0x20000)[..], b"\r\n0\r\n\r\n"].concat();
    assert_eq!(upload(node.port, "Transfer-Encoding: chunked", &chunked), 200);
    assert!(get(node.port, "/values/a/long").body == binary(0x20000));

    let stored = request(node.port, "PUT /values/p/x.html?ttl=1h", &["Content-Type: text/html"], "<html>").json();
    let page = request(node.port, "GET /values/p/x.html", &["Accept: text/html"], "");
    let fields = ["content-type", "x-content-type-options", "value-version"].map(|name| page.field(name));
    assert_eq!(fields, [Some("application/octet-stream"), Some("nosniff"), stored["VERSION"].as_str()]);
    assert_eq!(events.next().unwrap()["VALUE"], "<html>");
    assert!(get(node.port, "/tasks/read?key=p/x.html").json()["TTL_MS"].as_u64() > Some(3_000_000));
    assert_eq!(request(node.port, "DELETE /values/p/x.html", &[], "").status, 200);
    assert_eq!(events.next().unwrap()["EVENT"], "REMOVED");
    assert_eq!(get(node.port, "/values/p/x.html").status, 404);
    for target in ["%ff", "a%0a", "a?ttl=0", "a?ttl=soon", &"k".repeat(129)] {
        assert_eq!(request(node.port, &format!("PUT /values/{target}"), &[], "x").status, 400, "{target}");
    }
}

#[test]
fn long_lists_of_keys_come_in_pages() {
    let node = NodeProcess::start(&[]);
    let mut client = Client::new(node.address()).unwrap();
    let keys: Vec<String> = (0..400).map(|number| format!("1{number:0127}")).collect();
    for key in keys.iter().map(String::as_str).chain(["0", "2"]) {
        client.publish(key, "").unwrap();
    }
    assert!(client.keys("1").unwrap().iter().map(|entry| &entry.key).eq(&keys));
    let first = get(node.port, "/values?prefix=1");
    let second = get(node.port, first.field("link").unwrap().split(['<', '>']).nth(1).unwrap());
    assert_eq!(second.json()["KEYS"][0]["KEY"], keys[first.json()["KEYS"].as_array().unwrap().len()]);
}

#[test]
fn long_uploads_are_limited_in_size_and_number() {
    let node = NodeProcess::start(&[]);
    let begin = |what, size| announce(node.port, what, &format!("Content-Length: {size}"));
    for (what, size) in [("PUT /values/a", MIB + 1), ("POST /tasks/publish", 65_537), ("DELETE /values/a", 65_537)] {
        assert_eq!(begin(what, size).0, 413, "{what}");
    }
    assert_eq!(upload(node.port, "Transfer-Encoding: chunked", &[b"100001\r\n", &binary(MIB + 1)[..]].concat()), 413);
    let mut open: Vec<_> = (0..32).map(|_| begin("PUT /values/a", MIB)).collect();
    assert!(open.iter().all(|(status, _)| *status == 100));
    let (status, mut refused) = begin("PUT /values/a", MIB);
    assert_eq!((status, refused.0.read(&mut [0]).unwrap()), (503, 0));
    assert_eq!(request(node.port, "PUT /values/short", &[], "x").status, 200);
    open.pop();
    wait_until("room for an upload", || begin("PUT /values/a", MIB).0 == 100);
}

#[test]
fn a_member_joins_a_protected_master_that_refuses_unauthenticated_uploads() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("secret").display().to_string();
    assert!(run(["admin", "secret", &file]).status.success());
    let node = NodeProcess::start(&["--secret-file", &file]);
    let secret = Secret::read(&file).unwrap();
    for framing in ["Content-Length: 100000", "Transfer-Encoding: chunked"] {
        assert_eq!(announce(node.port, "PUT /values/a", framing).0, 401);
    }
    let token = secret.issue(&TokenRequest::new(TokenRole::Client)).unwrap();
    let fields = format!("Authorization: Bearer {}\r\nContent-Length: 100000", token.expose());
    assert_eq!(upload(node.port, &fields, &binary(100_000)), 200);
    assert_eq!(["/values/a/long", "/values", "/watch"].map(|path| get(node.port, path).status), [401; 3]);

    let mut member = Member::new(0).with(move |setup| setup.security.secret = Some(secret.clone()));
    member.start().unwrap();
    member.set(node.address()).unwrap();
    member.join().unwrap();
    assert!(member.read("a/long").unwrap() == Some(binary(100_000)));
    assert_eq!(member.get().len(), 2);
    member.publish("back", "hello").unwrap();
    drop(member);
    let mut client = Client::new(node.address()).unwrap().token(token);
    wait_until("the member's value", || client.read("back").unwrap().is_some());
}

#[test]
fn a_member_without_a_reachable_peer_says_so_and_keeps_its_stored_values() {
    let dir = tempfile::tempdir().unwrap();
    let state = StatePlace::Under(dir.path().into());
    let nobody = format!("127.0.0.1:{}", free_port());
    let mut member = Member::new(0).with(move |setup| {
        setup.config.interval = Duration::from_millis(50);
        setup.config.timeout = Duration::from_millis(150);
        setup.state = state.clone();
    });
    member.set(&nobody).unwrap();
    assert!(matches!(member.join(), Err(StartError::NotJoined(why)) if why.contains(&nobody)));
    member.publish("kept", "yes").unwrap();
    member.stop();
    assert!(matches!(member.read("kept"), Err(Error::Stopped)) && member.get().is_empty());
    member.start().unwrap();
    assert_eq!(member.read("kept").unwrap().unwrap(), b"yes");
}

#[test]
fn members_read_each_others_tags_until_they_stop() {
    let mut first = Member::new(0).tag("são paulo");
    let mut second = Member::new(0).tag("web");
    let mut plain = Member::new(0);
    second.set(first.join().unwrap()).unwrap();
    plain.set(second.join().unwrap()).unwrap();
    plain.join().unwrap();
    let tags = |member: &mut Member| {
        let mut tags: Vec<_> = member.get().iter().map(|node| member.tag_of(node).unwrap()).collect();
        tags.sort();
        tags
    };
    let all = [None, Some("são paulo".to_owned()), Some("web".to_owned())];
    wait_until("all tags", || tags(&mut first) == all && tags(&mut plain) == all);
    second.stop();
    wait_until("one tag to remain", || plain.client().unwrap().keys("mutirao.tag:").unwrap().len() == 1);
}

#[test]
fn the_example_with_three_members_runs() {
    let mut example = TestProcess::spawn(&mut crate::support::process::example("members"));
    assert!(example.wait().0.success(), "{}", example.stderr.text());
    wait_until("its output", || example.stdout.lines().len() == 3);
    let expected = ["caio knows ana, bia, caio and reads green", "bia reads blue", "caio is back and reads blue"];
    assert_eq!(example.stdout.lines(), expected);
}
