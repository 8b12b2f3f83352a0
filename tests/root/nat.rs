//! Tests file transfer between two labs that are connected through a single open port, and share neither a secret nor a
//! CA.
//!
//! ```text
//!   worker ── master of beta ── router with NAT ──> master of alpha ── worker
//! ```
//!
//! No worker has a route out of its lab.

use std::fs;
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use crate::support::netns::{NetnsMachine, two_labs};
use crate::support::process::TestProcess;
use crate::support::site::{SecuredDir, wait_for_stderr};
use crate::support::wait::wait_within;

const LONG_DEADLINE: Duration = Duration::from_secs(120);

/// A stand-in for ImageMagick that prefixes its output with the lab's name.
const CONVERT: &str = r#"#!/bin/sh
{ echo "$LAB"; cat "$1"; } > "$2"
"#;

struct NatLab<'a> {
    name: &'a str,
    site: SecuredDir,
    /// The machine of the master and the user, followed by the worker's machine.
    machines: &'a [NetnsMachine],
}

impl<'a> NatLab<'a> {
    fn new(name: &'a str, machines: &'a [NetnsMachine]) -> NatLab<'a> {
        let site = SecuredDir::new();
        site.ok(&format!("admin cert {}", machines[0].ip));
        fs::write(site.path("convert"), CONVERT).unwrap();
        NatLab { name, site, machines }
    }

    fn spawn(&self, machine: usize, certificate: &str, command: &mut Command) -> TestProcess {
        command.env("NODE_SECRET_FILE", "secret").env("NODE_TLS_CA", "certs/ca.pem");
        command.env("NODE_TLS_CERT", format!("certs/{certificate}.pem"));
        command.env("NODE_TLS_KEY", format!("certs/{certificate}.key"));
        self.machines[machine].within(|| TestProcess::spawn(command))
    }

    fn master(&self, options: &str) -> TestProcess {
        let ip = &self.machines[0].ip;
        self.spawn(0, ip, &mut self.site.command(&format!("master --host {ip} --cpu-threshold 0 {options}")))
    }

    fn worker(&self) -> TestProcess {
        self.run_script("chmod +x convert");
        let mut command = self.site.command(&format!(
            "worker --master {} --name {} --allow-exec --slots 2",
            self.machines[0].address(),
            self.name
        ));
        let path = format!("{}:{}", self.site.path("").display(), std::env::var("PATH").unwrap());
        let worker = self.spawn(1, "worker", command.env("PATH", path).env("LAB", self.name));
        wait_for_stderr(&worker, "WORKER_JOINED");
        worker
    }

    #[track_caller]
    fn run_script(&self, lines: &str) {
        let mut script = self.site.shell(lines);
        script.env("NODE_TO", self.machines[0].address()).envs([crate::support::process::WITH_NEIGHBOURS]);
        let mut shell = self.spawn(0, "client", &mut script);
        assert!(wait_within(LONG_DEADLINE, lines, || shell.ended()).success(), "in {}: {lines}", self.name);
    }

    /// Runs jobs while only the other lab has a worker.
    fn borrow_from(&self, other: &NatLab<'_>) {
        let _worker = other.worker();
        self.run_script(
            "mkdir photos
            for size in 10 50000 3000000; do head -c $size /dev/urandom > photos/$size.jpg; done
            node each --input {} --output {.}.png 'convert {} {.}.png' ::: photos/*.jpg",
        );
        for size in [10, 50_000, 3_000_000] {
            let read = |extension| fs::read(self.site.path(&format!("photos/{size}.{extension}"))).unwrap();
            assert!(read("png") == [other.name.as_bytes(), b"\n", &read("jpg")].concat(), "{size} in {}", self.name);
        }
        self.run_script(
            "seq 299999 -1 100000 > numbers
            node submit --batch split --input numbers shell.run -- split -l 100000 numbers part-
            node each --after split --take {} 'sort {} > {}.sorted' ::: part-aa part-ab 2> said
            node batch results $(sed -n 's/^batch //p' said) --output-dir out
            cat out/*/files/part-ab.sorted out/*/files/part-aa.sorted > sorted
            seq 100000 299999 | cmp - sorted",
        );
        self.run_script("node each --attempts 1 --workdir . 'echo $LAB; seq {}' ::: 100000 > printed");
        self.run_script(&format!("(echo {}; seq 100000) | cmp - printed", other.name));
    }
}

#[test]
#[ignore = "needs root: .ci/run root"]
fn files_cross_one_port_in_both_directions() {
    let [(_open_switch, open), (_hidden_switch, hidden)] = two_labs([2, 3]);
    hidden[2].route_with_nat(&hidden[0], &open[0]);
    let alpha = NatLab::new("alpha", &open);
    let beta = NatLab::new("beta", &hidden);
    alpha.site.token("token", "--role neighbour --subject beta --method shell.*");
    let files =
        [("token-file", "token"), ("ca", "certs/ca.pem"), ("cert", "certs/client.pem"), ("key", "certs/client.key")];
    let files = files.map(|(option, name)| format!("{option}={}", alpha.site.path(name).display())).join(",");
    let masters = [alpha.master(""), beta.master(&format!("--neighbour {},method=shell.*,{files}", open[0].address()))];
    masters.iter().for_each(|master| wait_for_stderr(master, "is connected"));
    for (from, to) in [(&open[0], &hidden[0]), (&open[1], &hidden[0]), (&hidden[1], &open[0])] {
        assert!(from.within(|| TcpStream::connect(to.address())).is_err(), "{} reaches {}", from.ip, to.ip);
    }

    beta.borrow_from(&alpha);
    alpha.borrow_from(&beta);
}
