//! Tests the commands and options that manage secrets, tokens and certificates.

use std::fs;

use crate::support::process::succeeds;
use crate::support::site::SecuredDir;

#[test]
fn secrets_and_keys_are_private_and_never_overwritten() {
    let site = SecuredDir::new();
    let files = ["secret", "certs/ca.key", "certs/localhost.key", "certs/client.key"].map(|name| site.path(name));
    let contents = || files.each_ref().map(|path| fs::read(path).unwrap());
    let before = contents();
    site.fails("admin secret secret", 1, "no secret was created");
    assert_eq!(site.ok("admin cert localhost lab-2,10.0.0.2").matches("created").count(), 1);
    assert!(before == contents());
    #[cfg(unix)]
    for path in &files {
        assert_eq!(std::os::unix::fs::MetadataExt::mode(&path.metadata().unwrap()) & 0o777, 0o600);
    }
    site.fails("admin cert ../x", 2, "expected host names");
    fs::copy(&files[2], &files[1]).unwrap();
    site.fails("admin cert lab-3", 1, "not a pair");
    fs::remove_file(&files[1]).unwrap();
    site.fails("admin cert lab-3", 1, "only one of");
    fs::remove_file(site.path("certs/ca.pem")).unwrap();
    site.fails("admin cert lab-3", 1, "is missing");
}

#[test]
#[cfg(unix)]
fn a_file_that_gets_a_credential_is_private() {
    use std::os::unix::fs::MetadataExt;

    let site = SecuredDir::new();
    let master = crate::support::farm::TestMaster::start(&[]);
    let backup = format!("node admin backup --to {}", master.address());
    succeeds(&mut site.shell(&format!(
        "umask 022; touch old old.tar; chmod 666 old
        node admin token --secret-file secret --role admin > new
        node admin token --secret-file secret --role client >> old
        {backup} old.tar > report
        {backup} /dev/fd/1 > printed.tar"
    )));
    for (name, mode) in [("new", 0o600), ("old", 0o600), ("old.tar", 0o600), ("printed.tar", 0o600), ("report", 0o644)]
    {
        let found = site.path(name).metadata().unwrap();
        assert_eq!((found.mode() & 0o777, found.len() > 0), (mode, true), "{name}");
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn invalid_options_are_refused_without_showing_secrets() {
    let site = SecuredDir::new();
    let token = site.token("client", "--role client");
    fs::write(site.path("a.toml"), "port = 0\nallow-open = '127.0.0.0/33'\nsecret-file = 'secret'").unwrap();
    fs::write(site.path("b.toml"), "port = 0\nredis_url = 'redis://:hunter2@localhost'").unwrap();
    fs::write(site.path("c.toml"), "port = 0\ntls-client-auth = 'never'").unwrap();
    for (line, expected) in [
        ("--tls-cert certs/localhost.pem", "used together"),
        ("--tls-cert certs/localhost.pem --tls-key certs/client.key", "does not match"),
        ("--tls-ca certs/ca.pem", "needs --tls-cert"),
        ("--tls-client-auth optional", "has no effect"),
        ("--allow-open 127.0.0.1", "has no effect"),
        ("--secret-file none", "--secret-file none"),
        ("--http-origin *", "expected one origin"),
        ("--http-host a:1", "without a port"),
        ("--redis-url redis://:hunter2@localhost", "use --redis-password-file"),
        ("--redis-password-file secret", "needs --redis-url"),
        ("--config a.toml", "line 2 of a.toml"),
        ("--config b.toml", "unknown field `redis_url`"),
        ("--config c.toml", "line 2"),
        ("worker --master localhost:1 --token-file client", "not for a worker"),
        ("worker --master localhost:1 --token-file client --secret-file secret", "only one of them"),
        ("status --token-file secret", "not a JWT"),
        (&format!("job ls --local --summary --token-file {token}"), "not the token itself"),
        ("admin token --secret-file secret --role client --method a.b.c", "pattern"),
        ("admin token --secret-file secret --role client --ttl 4000d", "3650 days"),
    ] {
        let output = site.fails(line, 2, expected);
        assert!(!output.contains("hunter2") && !output.contains(&token), "{output}");
    }
    let help = succeeds(site.command("master --help").env("NODE_REDIS_URL", "redis://:hunter2@localhost"));
    assert!(help.contains("NODE_REDIS_URL") && !help.contains("hunter2"));
}

#[test]
fn every_command_sends_its_token_and_exits_if_it_is_refused() {
    let site = SecuredDir::new();
    let token = site.token("client", "--role client");
    site.token("worker", "--role worker --ttl 90d");
    site.token("old", "--role admin");
    let master = site.node("--secret-file secret");
    let to = master.address();
    let _worker = site.node(&format!("worker --master {to} --token-file worker"));
    succeeds(
        site.command(&format!("admin revoke - --to {to} --secret-file secret"))
            .stdin(fs::File::open(site.path("old")).unwrap()),
    );
    fs::write(site.path("jobs"), r#"{"SERVICE":"primes","METHOD":"count","PARAMS":{"n":10}}"#).unwrap();
    for (name, rest) in [
        ("status", ""),
        ("job ls --local --summary", ""),
        ("loan ls --local", ""),
        ("submit", "--wait system.info"),
        ("submit", "--file jobs --wait"),
        ("call", "system.info"),
        #[cfg(unix)]
        ("lock run", "x -- true"),
    ] {
        site.fails(&format!("{name} --to {to} {rest}"), 1, "--token-file or NODE_TOKEN");
        site.fails(&format!("{name} --to {to} --token-file old {rest}"), 1, "revoked");
        succeeds(site.command(&format!("{name} --to {to} {rest}")).env("NODE_TOKEN", &token));
    }
    site.fails(&format!("loan ls --local {to} --follow"), 1, "UNAUTHORIZED");
    assert_eq!(site.ok(&format!("tool send {to} LOAD --token-file client")).lines().count(), 1);
    let all = format!("call {to} system.info --all");
    site.fails(&format!("{all} --token-file client"), 1, "FORBIDDEN");
    let results = succeeds(site.command(&format!("{all} --secret-file secret")).env("NODE_TOKEN", &token));
    assert_eq!(results.lines().count(), 2, "{results}");
}

#[test]
fn a_running_command_continues_with_a_replaced_token() {
    use std::io::{BufRead, BufReader, Write};
    use std::process::Stdio;

    let site = SecuredDir::new();
    let master = site.node("--secret-file secret");
    let to = master.address();
    let id = mutirao::inspect(&mutirao::Token::new(site.token("mine", "--role client"))).unwrap().id;
    let mut command = site.command(&format!("tool send {to} --token-file mine"));
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut answers = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut ask = || {
        writeln!(child.stdin.as_mut().unwrap(), "LOAD").unwrap();
        assert!(answers.next().unwrap().unwrap().contains(r#""RESPONSE":"OK""#));
    };
    ask();
    site.token("mine", "--role client");
    site.ok(&format!("admin revoke --id {id} --to {to} --secret-file secret"));
    ask();
    assert!(child.wait().unwrap().success());
}
