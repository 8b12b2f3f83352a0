//! Tests of the TLS layer.

use std::fs;
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::time::Instant;

use mio::{Events, Interest, Poll, Token};

use super::*;

/// Writes a self-signed certificate for `name`, which also serves as the CA.
fn files(dir: &Path, name: &str) -> CertificateFiles {
    let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
    let certificate = dir.join(format!("{name}.pem"));
    let key = dir.join(format!("{name}.key"));
    fs::write(&certificate, made.cert.pem()).unwrap();
    fs::write(&key, made.signing_key.serialize_pem()).unwrap();
    Certificates::files().identity(&certificate, key).authority(certificate)
}

/// Sends `bytes` from a client to a server, and returns what the server received. Like the event loop, it reads only
/// after an event, and stops at a short read where allowed.
fn transfer(client: &Certificates, server: &Certificates, host: &str, bytes: &[u8]) -> io::Result<Vec<u8>> {
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let unblocked = |socket: std::net::TcpStream| socket.set_nonblocking(true).map(|()| TcpStream::from_std(socket));
    let socket = std::net::TcpStream::connect(listener.local_addr()?)?;
    // This keeps the socket open, so that only `close_notify` ends the input.
    let _open = socket.try_clone()?;
    let mut client = client.connect(unblocked(socket)?, &host.parse().unwrap())?;
    let mut unsent = bytes;
    assert!(!send(&mut client, &mut unsent)?, "nothing is sent before the handshake");
    let mut accepted = listener.accept()?.0;
    let mut first = [0; 7];
    accepted.read_exact(&mut first)?;
    let mut sides = vec![server.accept(unblocked(accepted)?, &first)?, client];
    let mut poll = Poll::new()?;
    let mut events = Events::with_capacity(2);
    for (at, side) in sides.iter_mut().enumerate() {
        poll.registry().register(side.socket(), Token(at), Interest::READABLE | Interest::WRITABLE)?;
    }
    let mut got = Vec::new();
    let mut buffer = vec![0; 64 * 1024];
    let deadline = Instant::now() + Duration::from_secs(60);
    while Instant::now() < deadline {
        let _ = poll.poll(&mut events, Some(Duration::from_secs(1)));
        for Token(at) in events.iter().map(|event| event.token()) {
            let Some(side) = sides.get_mut(at) else { continue };
            loop {
                let drains = side.short_read_drains();
                match side.read(&mut buffer) {
                    Ok(0) => return Ok(got),
                    Ok(count) => {
                        got.extend_from_slice(&buffer[..count]);
                        if drains && count < buffer.len() {
                            break;
                        }
                    }
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                    Err(error) => return Err(error),
                }
            }
            if at == 0 {
                side.flush()?;
            } else if send(side, &mut unsent)? {
                sides.pop();
            }
        }
    }
    panic!("the transfer stalled after {} bytes", got.len());
}

/// Writes until the connection would block. Returns whether everything was flushed.
fn send(to: &mut impl Write, unsent: &mut &[u8]) -> io::Result<bool> {
    let mut write_all = || {
        while !unsent.is_empty() {
            *unsent = &unsent[to.write(unsent)?..];
        }
        to.flush()
    };
    match write_all() {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
        result => result.map(|()| true),
    }
}

#[test]
fn input_of_any_size_and_its_end_arrive_without_further_events() {
    let dir = tempfile::tempdir().unwrap();
    let both = files(dir.path(), "lab").load().unwrap();
    for size in [1, 4096, 16_384, 65_000, 65_536, 65_537, 6_000_000] {
        let bytes: Vec<u8> = (0..size).map(|at| (at % 251) as u8).collect();
        assert!(transfer(&both, &both, "lab", &bytes).unwrap() == bytes, "{size}");
    }
}

#[test]
fn only_the_certificate_of_a_master_is_accepted_at_any_address() {
    let dir = tempfile::tempdir().unwrap();
    let [lab, master] = ["lab", ANY_MASTER].map(|name| files(dir.path(), name).load().unwrap());
    let refusal = |client, server| transfer(client, server, "127.0.0.1", b"x").unwrap_err().to_string();
    assert_eq!(transfer(&master, &master, "127.0.0.1", b"x").unwrap(), b"x");
    assert!(refusal(&lab, &lab).contains("not valid for name"));
    assert!(refusal(&lab, &master).contains("name the authority with --tls-ca"));
}

#[test]
fn clients_need_a_certificate_unless_it_is_optional() {
    let dir = tempfile::tempdir().unwrap();
    let server = files(dir.path(), "lab");
    let client = CertificateFiles { identity: None, ..server.clone() }.load().unwrap();
    let error = transfer(&client, &server.clone().load().unwrap(), "lab", b"x").unwrap_err();
    assert!(error.to_string().contains("--tls-client-auth optional"), "{error}");
    assert_eq!(transfer(&client, &server.optional_client_certificates().load().unwrap(), "lab", b"x").unwrap(), b"x");
}

#[test]
fn a_file_that_cannot_be_used_is_named_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let _ = ["a", "b"].map(|name| files(dir.path(), name));
    let path = |name: &str| dir.path().join(name);
    fs::write(path("half.pem"), &fs::read(path("a.pem")).unwrap()[..200]).unwrap();
    for (certificate, key, authority, expected) in [
        ("a.pem", "b.key", "a.pem", "b.key: the key does not match"),
        ("a.key", "a.pem", "a.pem", "a.key: the file contains no certificate"),
        ("a.pem", "a.pem", "a.pem", "a.pem: the file contains no private key"),
        ("a.pem", "a.key", "half.pem", "half.pem: the file is incomplete"),
        ("a.pem", "a.key", "none.pem", "none.pem: cannot read"),
    ] {
        let files = Certificates::files().identity(path(certificate), path(key)).authority(path(authority));
        let error = files.load().unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

/// Writes `NAME.pem` like `openssl req -x509`: self-signed, and marked as an authority.
fn self_signed_ca(dir: &Path, name: &str, change: fn(&mut rcgen::CertificateParams)) -> CertificateFiles {
    let mut params = rcgen::CertificateParams::new(["lab".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    change(&mut params);
    let key = rcgen::KeyPair::generate().unwrap();
    let path = dir.join(format!("{name}.pem"));
    fs::write(&path, key.serialize_pem() + &params.self_signed(&key).unwrap().pem()).unwrap();
    Certificates::files().identity(&path, &path).authority(path)
}

#[test]
fn a_certificate_that_is_its_own_authority_is_accepted_only_if_it_is_trusted_and_fit() {
    let dir = tempfile::tempdir().unwrap();
    let good = self_signed_ca(dir.path(), "good", |_| {});
    let call = |client: &CertificateFiles, server: &CertificateFiles, host| {
        transfer(&client.clone().load().unwrap(), &server.clone().load().unwrap(), host, b"x")
    };
    assert_eq!(call(&good, &good, "lab").unwrap(), b"x");
    assert!(call(&good, &good, "other").unwrap_err().to_string().contains("subjectAltName=DNS:other"));
    let mail = |params: &mut rcgen::CertificateParams| {
        params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::EmailProtection];
    };
    for (bad, expected) in [
        (self_signed_ca(dir.path(), "old", |it| it.not_after = rcgen::date_time_ymd(2001, 1, 1)), "renew it"),
        (self_signed_ca(dir.path(), "new", |it| it.not_before = rcgen::date_time_ymd(3001, 1, 1)), "check the clocks"),
        (self_signed_ca(dir.path(), "mail", mail), "extendedKeyUsage="),
        (self_signed_ca(dir.path(), "stranger", |_| {}).authority(dir.path().join("good.pem")), "not trusted here"),
    ] {
        let trusting = CertificateFiles { authority: bad.authority.clone(), ..good.clone() };
        let showing = CertificateFiles { authority: good.authority.clone(), ..bad };
        for refusal in [call(&trusting, &showing, "lab"), call(&showing, &trusting, "lab")] {
            let refusal = refusal.unwrap_err().to_string();
            assert!(refusal.contains(expected), "{refusal}");
        }
    }
}

#[test]
fn a_pem_file_that_powershell_has_saved_is_read_as_utf8() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let saved: Vec<u8> = "\u{feff}-----BEGIN\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(&file, saved).unwrap();
    assert_eq!(super::read(file.path()).unwrap(), b"-----BEGIN\r\n");
}
