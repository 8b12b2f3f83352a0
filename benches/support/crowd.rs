//! Simulates thousands of native workers at one master from a single thread. Each has a connection, sends ALIVE
//! regularly, and completes its jobs immediately.

use std::io::Write;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::BenchError;
use super::generator::{ClientMode, Generator, Workload};

/// The interval between a worker's ALIVE messages, as protocol.md requires.
const ALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// The benchmark fails if the master has not accepted all workers within this time.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// For each worker, whether the master has accepted it.
struct CrowdWorkload(Vec<bool>);

/// A large set of simulated workers.
pub(crate) struct WorkerCrowd {
    generator: Generator<CrowdWorkload>,
    /// The index of the worker that sends ALIVE next.
    next: usize,
    next_alive_at: Instant,
}

impl WorkerCrowd {
    /// Connects `count` workers to a master, and waits until it has accepted them all.
    pub(crate) fn join(master: SocketAddr, count: usize) -> Result<WorkerCrowd, BenchError> {
        let generator = Generator::new(Box::new(CrowdWorkload(Vec::new())), ClientMode::All, 0)?;
        let started = Instant::now();
        let mut crowd = WorkerCrowd { generator, next: 0, next_alive_at: started };
        for nth in 0..count {
            crowd.generator.workload.0.push(false);
            crowd.generator.connect(master, None)?;
            // The workers that have already joined must keep sending ALIVE.
            if nth % 100 == 99 {
                crowd.run(Duration::ZERO)?;
            }
        }
        while !crowd.generator.workload.is_ready() {
            crowd.run(Duration::from_millis(20))?;
            if started.elapsed() > JOIN_TIMEOUT {
                return Err(format!("{count} workers were not taken within {JOIN_TIMEOUT:?}").into());
            }
        }
        Ok(crowd)
    }

    /// Runs the workers for the given time.
    pub(crate) fn run(&mut self, length: Duration) -> Result<(), BenchError> {
        let end = Instant::now() + length;
        let count = self.generator.workload.0.len();
        loop {
            let now = Instant::now();
            while self.next_alive_at <= now && count > 0 {
                self.generator.send_handshake(self.next)?;
                self.next = (self.next + 1) % count;
                self.next_alive_at =
                    (self.next_alive_at + ALIVE_INTERVAL / u32::try_from(count)?).max(now - ALIVE_INTERVAL);
            }
            let left = end.saturating_duration_since(now);
            let until_next = self.next_alive_at.saturating_duration_since(now).max(Duration::from_micros(100));
            self.generator.poll_once(left.min(until_next), false)?;
            if left.is_zero() {
                return Ok(());
            }
        }
    }
}

impl Workload for CrowdWorkload {
    fn handshake(&mut self, conn: usize, out: &mut Vec<u8>) {
        let line = json!({"WORKER": "ALIVE", "WORKER_UUID": name(conn), "SLOTS": 1, "SERVICES": ["crowd"]});
        out.extend_from_slice(format!("{line}\n").as_bytes());
    }

    fn is_ready(&self) -> bool {
        !self.0.contains(&false)
    }

    fn write_requests(&mut self, _: usize, _: usize, _: &mut Vec<u8>) -> Result<(), BenchError> {
        Err("workers send no requests".into())
    }

    fn parse_replies(&mut self, conn: usize, bytes: &[u8], out: &mut Vec<u8>) -> Result<(usize, usize), BenchError> {
        let whole = memchr::memrchr(b'\n', bytes).map_or(0, |end| end + 1);
        for line in bytes[..whole].split_inclusive(|byte| *byte == b'\n') {
            if line.starts_with(b"{\"TASK\":\"WORKER\"") {
                self.0[conn] = true;
            } else if line.starts_with(b"{\"TASK\":\"JOB\"") {
                let job: Value = serde_json::from_slice(line)?;
                let status = json!({
                    "STATUS": "OK", "TASK": "JOB", "WORKER_UUID": name(conn), "JOB_ID": job["JOB_ID"],
                    "ATTEMPT": job["ATTEMPT"], "RESULT": 1,
                });
                writeln!(out, "{status}")?;
            } else if !line.starts_with(b"{\"STATUS\":\"ACK\"") {
                return Err(format!("worker {conn} heard {}", String::from_utf8_lossy(line)).into());
            }
        }
        Ok((whole, 0))
    }
}

fn name(nth: usize) -> String {
    format!("crowd-{nth}")
}
