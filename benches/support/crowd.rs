//! Thousands of native workers at one master, played by one thread: each has a connection, says ALIVE at its pace, and
//! does at once what it is given.

use std::io::Write;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::Failure;
use super::generator::{Clients, Generator, Workload};

/// How often each says that it is there: what protocol.md asks of a worker.
const PACE: Duration = Duration::from_secs(2);

/// All of them are taken within this, or the bench ends.
const WITHIN: Duration = Duration::from_secs(60);

/// Whether each worker is welcomed.
struct Workers(Vec<bool>);

/// The workers.
pub(crate) struct Crowd {
    generator: Generator<Workers>,
    /// Who says ALIVE next, and when.
    next: usize,
    at: Instant,
}

impl Crowd {
    /// So many come to a master, and are welcomed.
    pub(crate) fn join(master: SocketAddr, count: usize) -> Result<Crowd, Failure> {
        let generator = Generator::new(Box::new(Workers(Vec::new())), Clients::All, 0)?;
        let begun = Instant::now();
        let mut crowd = Crowd { generator, next: 0, at: begun };
        for nth in 0..count {
            crowd.generator.workload.0.push(false);
            crowd.generator.connect(master, None)?;
            // Those that are there already go on saying so.
            if nth % 100 == 99 {
                crowd.run(Duration::ZERO)?;
            }
        }
        while !crowd.generator.workload.is_ready() {
            crowd.run(Duration::from_millis(20))?;
            if begun.elapsed() > WITHIN {
                return Err(format!("{count} workers were not taken within {WITHIN:?}").into());
            }
        }
        Ok(crowd)
    }

    /// Lives on for this long.
    pub(crate) fn run(&mut self, length: Duration) -> Result<(), Failure> {
        let end = Instant::now() + length;
        let count = self.generator.workload.0.len();
        loop {
            let now = Instant::now();
            while self.at <= now && count > 0 {
                self.generator.hello(self.next)?;
                self.next = (self.next + 1) % count;
                self.at = (self.at + PACE / u32::try_from(count)?).max(now - PACE);
            }
            let left = end.saturating_duration_since(now);
            let until_next = self.at.saturating_duration_since(now).max(Duration::from_micros(100));
            self.generator.turn(left.min(until_next), false)?;
            if left.is_zero() {
                return Ok(());
            }
        }
    }
}

impl Workload for Workers {
    fn hello(&mut self, lane: usize, out: &mut Vec<u8>) {
        let line = json!({"WORKER": "ALIVE", "WORKER_UUID": name(lane), "SLOTS": 1, "SERVICES": ["crowd"]});
        out.extend_from_slice(format!("{line}\n").as_bytes());
    }

    fn is_ready(&self) -> bool {
        !self.0.contains(&false)
    }

    fn ask(&mut self, _: usize, _: usize, _: &mut Vec<u8>) -> Result<(), Failure> {
        Err("workers send no requests".into())
    }

    fn take(&mut self, lane: usize, bytes: &[u8], out: &mut Vec<u8>) -> Result<(usize, usize), Failure> {
        let whole = memchr::memrchr(b'\n', bytes).map_or(0, |end| end + 1);
        for line in bytes[..whole].split_inclusive(|byte| *byte == b'\n') {
            if line.starts_with(b"{\"TASK\":\"WORKER\"") {
                self.0[lane] = true;
            } else if line.starts_with(b"{\"TASK\":\"JOB\"") {
                let job: Value = serde_json::from_slice(line)?;
                let status = json!({
                    "STATUS": "OK", "TASK": "JOB", "WORKER_UUID": name(lane), "JOB_ID": job["JOB_ID"],
                    "ATTEMPT": job["ATTEMPT"], "RESULT": 1,
                });
                writeln!(out, "{status}")?;
            } else if !line.starts_with(b"{\"STATUS\":\"ACK\"") {
                return Err(format!("worker {lane} heard {}", String::from_utf8_lossy(line)).into());
            }
        }
        Ok((whole, 0))
    }
}

fn name(nth: usize) -> String {
    format!("crowd-{nth}")
}
