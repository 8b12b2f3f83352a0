//! The wire protocols of several job brokers: submit a job, run it on a worker and receive its result. This module does
//! no I/O.
//!
//! Each broker gets several connections: one for the client and one per worker. beanstalkd needs one more, because a
//! connection that reserves a job blocks meanwhile. The generator transfers the bytes, and a [`Workload`] encodes and
//! parses them.

use std::net::SocketAddr;

use super::BenchError;
use super::generator::{ClientMode, Generator, Workload};

/// The payload size of a job and of its result, in bytes.
pub(crate) const PAYLOAD_LEN: usize = 64;
/// The payload: every result is compared with it.
const PAYLOAD_BYTES: [u8; PAYLOAD_LEN] = *b"0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

/// The index of the client's connection.
pub(crate) const CLIENT: usize = 0;

/// The size of a broker's worker pool. The workers use connections 1 to `workers`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PoolSize {
    /// The number of workers, at least 1.
    pub(crate) workers: usize,
    /// The number of concurrent jobs per worker. gearmand and beanstalkd workers always run one, and NATS workers have
    /// no limit.
    pub(crate) slots: usize,
}

/// Connects a worker pool and a client with `depth` jobs in flight to the named broker.
pub(crate) fn connect(
    name: &str,
    to: SocketAddr,
    pool: PoolSize,
    depth: usize,
) -> Result<Generator<dyn Workload>, BenchError> {
    let broker: Box<dyn Workload> = match name {
        "nats" => Box::new(NatsWorkload { pool, pongs: 0 }),
        "gearmand" => Box::new(GearmanWorkload { pool, asleep: 0 }),
        "beanstalkd" => Box::new(BeanstalkWorkload { pool, ready: 0 }),
        _ => Box::new(NodeWorkload { pool, last_id: Vec::new(), registered: 0 }),
    };
    let mut generator = Generator::new(broker, ClientMode::First, depth)?;
    let conn_count = 1 + pool.workers + usize::from(name == "beanstalkd");
    (0..conn_count).try_for_each(|_| generator.connect(to, None))?;
    Ok(generator)
}

/// Checks that a broker is running by sending a harmless request on a new connection. Returns the answer.
pub(crate) fn probe(name: &str, address: SocketAddr) -> Result<Vec<u8>, BenchError> {
    let question: &[u8] = match name {
        "nats" => b"PING\r\n",
        "gearmand" => b"version\n",
        "beanstalkd" => b"list-tubes-watched\r\n",
        _ => b"{\"TASK\":\"HEARTBEAT\"}\n",
    };
    super::process::exchange(address, question)
}

/// The node's own protocol: SUBMIT with WAIT_MS.
struct NodeWorkload {
    pool: PoolSize,
    /// The digits of the last request id.
    last_id: Vec<u8>,
    /// The number of workers that the master has accepted.
    registered: usize,
}

/// The name of the worker on this connection. All names have the same length.
fn worker_name(conn: usize) -> String {
    format!("bench-worker-{conn:02}")
}

impl Workload for NodeWorkload {
    fn handshake(&mut self, conn: usize, out: &mut Vec<u8>) {
        if conn != CLIENT {
            let name = worker_name(conn);
            let slots = self.pool.slots;
            let alive = format!(
                "{{\"WORKER\":\"ALIVE\",\"WORKER_UUID\":\"{name}\",\"SLOTS\":{slots},\"SERVICES\":[\"bench\"]}}\n"
            );
            out.extend_from_slice(alive.as_bytes());
        }
    }

    fn is_ready(&self) -> bool {
        self.registered == self.pool.workers
    }

    fn write_requests(&mut self, _: usize, jobs: usize, out: &mut Vec<u8>) -> Result<(), BenchError> {
        for _ in 0..jobs {
            // Increment the id as text. Formatting a number would be extra work that the other brokers' clients don't
            // do.
            match self.last_id.iter().rposition(|digit| *digit != b'9') {
                Some(at) => {
                    self.last_id[at] += 1;
                    self.last_id[at + 1..].fill(b'0');
                }
                None => self.last_id = format!("1{}", "0".repeat(self.last_id.len())).into_bytes(),
            }
            out.extend_from_slice(b"{\"TASK\":\"SUBMIT\",\"ID\":\"");
            out.extend_from_slice(&self.last_id);
            out.extend_from_slice(b"\",\"SERVICE\":\"bench\",\"WAIT_MS\":60000,\"PARAMS\":\"");
            out.extend_from_slice(&PAYLOAD_BYTES);
            out.extend_from_slice(b"\"}\n");
        }
        Ok(())
    }

    fn parse_replies(&mut self, conn: usize, bytes: &[u8], out: &mut Vec<u8>) -> Result<(usize, usize), BenchError> {
        let mut taken = 0;
        let mut done = 0;
        while let Some(end) = memchr::memchr(b'\n', &bytes[taken..]) {
            let line = &bytes[taken..taken + end];
            taken += end + 1;
            if conn == CLIENT {
                check_answer(line).ok_or_else(|| unexpected("node", line))?;
                done += 1;
            } else if line.starts_with(b"{\"TASK\":\"JOB\"") {
                let (id, attempt) = parse_assignment(line).ok_or_else(|| unexpected("node", line))?;
                out.extend_from_slice(b"{\"STATUS\":\"OK\",\"TASK\":\"JOB\",\"WORKER_UUID\":\"bench-worker-");
                out.extend_from_slice(&[b'0' + (conn / 10) as u8, b'0' + (conn % 10) as u8]);
                out.extend_from_slice(b"\",\"JOB_ID\":\"");
                out.extend_from_slice(id);
                out.extend_from_slice(b"\",\"ATTEMPT\":");
                out.extend_from_slice(attempt);
                out.extend_from_slice(b",\"RESULT\":\"");
                out.extend_from_slice(&PAYLOAD_BYTES);
                out.extend_from_slice(b"\"}\n");
            } else if line.starts_with(b"{\"TASK\":\"WORKER\"") {
                self.registered += 1;
            } else if !line.starts_with(b"{\"STATUS\":\"ACK\"") {
                return Err(unexpected("node", line));
            }
        }
        Ok((taken, done))
    }
}

/// NATS request-reply over two subjects, with the workers in one queue group. There is no persistence or
/// acknowledgement.
struct NatsWorkload {
    pool: PoolSize,
    pongs: usize,
}

impl Workload for NatsWorkload {
    fn handshake(&mut self, conn: usize, out: &mut Vec<u8>) {
        out.extend_from_slice(b"CONNECT {\"verbose\":false,\"pedantic\":false}\r\n");
        out.extend_from_slice(if conn == CLIENT { b"SUB inbox 1\r\n" } else { b"SUB work crew 1\r\n" });
        out.extend_from_slice(b"PING\r\n");
    }

    fn is_ready(&self) -> bool {
        self.pongs > self.pool.workers
    }

    fn write_requests(&mut self, _: usize, jobs: usize, out: &mut Vec<u8>) -> Result<(), BenchError> {
        for _ in 0..jobs {
            out.extend_from_slice(b"PUB work inbox 64\r\n");
            out.extend_from_slice(&PAYLOAD_BYTES);
            out.extend_from_slice(b"\r\n");
        }
        Ok(())
    }

    fn parse_replies(&mut self, conn: usize, bytes: &[u8], out: &mut Vec<u8>) -> Result<(usize, usize), BenchError> {
        let mut taken = 0;
        let mut done = 0;
        while let Some(end) = memchr::memchr(b'\n', &bytes[taken..]) {
            let line = &bytes[taken..taken + end];
            let after = taken + end + 1;
            if line.starts_with(b"MSG ") {
                if bytes.len() < after + PAYLOAD_LEN + 2 {
                    break;
                }
                if bytes[after..after + PAYLOAD_LEN] != PAYLOAD_BYTES {
                    return Err(unexpected("nats", &bytes[taken..]));
                }
                taken = after + PAYLOAD_LEN + 2;
                if conn == CLIENT {
                    done += 1;
                } else {
                    out.extend_from_slice(b"PUB inbox 64\r\n");
                    out.extend_from_slice(&PAYLOAD_BYTES);
                    out.extend_from_slice(b"\r\n");
                }
                continue;
            }
            taken = after;
            match line.trim_ascii() {
                b"PONG" => self.pongs += 1,
                b"PING" => out.extend_from_slice(b"PONG\r\n"),
                info if info.starts_with(b"INFO") => {}
                other => return Err(unexpected("nats", other)),
            }
        }
        Ok((taken, done))
    }
}

/// gearmand foreground jobs. Like real gearman workers, each worker grabs one job at a time.
struct GearmanWorkload {
    pool: PoolSize,
    /// How often a worker has gone to sleep because there was no job.
    asleep: usize,
}

impl GearmanWorkload {
    fn packet(out: &mut Vec<u8>, kind: u32, body: &[&[u8]]) {
        out.extend_from_slice(b"\0REQ");
        out.extend_from_slice(&kind.to_be_bytes());
        let length: usize = body.iter().map(|part| part.len()).sum();
        out.extend_from_slice(&u32::try_from(length).expect("short").to_be_bytes());
        for part in body.iter() {
            out.extend_from_slice(part);
        }
    }
}

impl Workload for GearmanWorkload {
    fn handshake(&mut self, conn: usize, out: &mut Vec<u8>) {
        if conn != CLIENT {
            Self::packet(out, 1, &[b"bench"]);
            Self::packet(out, 9, &[]);
        }
    }

    fn is_ready(&self) -> bool {
        self.asleep >= self.pool.workers
    }

    fn write_requests(&mut self, _: usize, jobs: usize, out: &mut Vec<u8>) -> Result<(), BenchError> {
        for _ in 0..jobs {
            Self::packet(out, 7, &[b"bench\0\0", &PAYLOAD_BYTES]);
        }
        Ok(())
    }

    fn parse_replies(&mut self, conn: usize, bytes: &[u8], out: &mut Vec<u8>) -> Result<(usize, usize), BenchError> {
        let mut taken = 0;
        let mut done = 0;
        while bytes.len() >= taken + 12 {
            let number = |at: usize| u32::from_be_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
            let kind = number(taken + 4);
            let length = number(taken + 8) as usize;
            if bytes.len() < taken + 12 + length {
                break;
            }
            let body = &bytes[taken + 12..taken + 12 + length];
            taken += 12 + length;
            match (conn, kind) {
                // JOB_CREATED.
                (CLIENT, 8) => {}
                // WORK_COMPLETE.
                (CLIENT, 13) if body.ends_with(&PAYLOAD_BYTES) => done += 1,
                // NO_JOB: sleep until one comes.
                (_, 10) => {
                    self.asleep += 1;
                    Self::packet(out, 4, &[]);
                }
                // NOOP.
                (_, 6) => Self::packet(out, 9, &[]),
                // JOB_ASSIGN.
                (_, 11) if body.ends_with(&PAYLOAD_BYTES) => {
                    let handle = body.split(|byte| *byte == 0).next().unwrap_or_default();
                    Self::packet(out, 13, &[handle, b"\0", &PAYLOAD_BYTES]);
                    Self::packet(out, 9, &[]);
                }
                _ => return Err(unexpected("gearmand", body)),
            }
        }
        Ok((taken, done))
    }
}

/// beanstalkd: one tube for jobs, one for results.
struct BeanstalkWorkload {
    pool: PoolSize,
    ready: usize,
}

impl BeanstalkWorkload {
    /// The connection on which the client waits for results.
    fn results_conn(&self) -> usize {
        1 + self.pool.workers
    }

    fn put(out: &mut Vec<u8>) {
        out.extend_from_slice(b"put 0 0 60 64\r\n");
        out.extend_from_slice(&PAYLOAD_BYTES);
        out.extend_from_slice(b"\r\n");
    }
}

impl Workload for BeanstalkWorkload {
    fn handshake(&mut self, conn: usize, out: &mut Vec<u8>) {
        out.extend_from_slice(match conn {
            CLIENT => b"use work\r\n",
            _ if conn == self.results_conn() => b"watch result\r\nreserve\r\n",
            _ => b"watch work\r\nuse result\r\nreserve\r\n",
        });
    }

    fn is_ready(&self) -> bool {
        self.ready >= 2 + 2 * self.pool.workers
    }

    fn write_requests(&mut self, _: usize, jobs: usize, out: &mut Vec<u8>) -> Result<(), BenchError> {
        for _ in 0..jobs {
            Self::put(out);
        }
        Ok(())
    }

    fn parse_replies(&mut self, conn: usize, bytes: &[u8], out: &mut Vec<u8>) -> Result<(usize, usize), BenchError> {
        let mut taken = 0;
        let mut done = 0;
        while let Some(end) = memchr::memchr(b'\n', &bytes[taken..]) {
            let line = &bytes[taken..taken + end];
            let after = taken + end + 1;
            if let Some(rest) = line.strip_prefix(b"RESERVED ") {
                if bytes.len() < after + PAYLOAD_LEN + 2 {
                    break;
                }
                if bytes[after..after + PAYLOAD_LEN] != PAYLOAD_BYTES {
                    return Err(unexpected("beanstalkd", &bytes[taken..]));
                }
                taken = after + PAYLOAD_LEN + 2;
                let id = rest.split(|byte| *byte == b' ').next().unwrap_or_default();
                if conn == self.results_conn() {
                    done += 1;
                } else {
                    Self::put(out);
                }
                out.extend_from_slice(b"delete ");
                out.extend_from_slice(id);
                out.extend_from_slice(b"\r\nreserve\r\n");
                continue;
            }
            taken = after;
            match line.trim_ascii() {
                b"DELETED" => {}
                inserted if inserted.starts_with(b"INSERTED") => {}
                known if known.starts_with(b"USING") || known.starts_with(b"WATCHING") => self.ready += 1,
                other => return Err(unexpected("beanstalkd", other)),
            }
        }
        Ok((taken, done))
    }
}

// The node writes its fields in a fixed order, so its lines are parsed sequentially, like NATS lines. Searching for
// each field took the generator twice as long as everything else together.

/// Checks that an answer reports the job as OK, with the payload as its result.
fn check_answer(line: &[u8]) -> Option<()> {
    let rest = line.strip_prefix(b"{\"TASK\":\"SUBMIT\",\"RESPONSE\":\"OK\",\"ID\":\"")?;
    let (_, rest) = split_at_byte(rest, b'"')?;
    let (_, rest) = split_at_byte(rest.strip_prefix(b",\"JOB_ID\":\"")?, b'"')?;
    let (_, rest) = split_at_byte(rest.strip_prefix(b",\"STATUS\":\"OK\",\"ATTEMPT\":")?, b',')?;
    let (_, rest) = split_at_byte(rest.strip_prefix(b"\"WORKER_UUID\":\"")?, b'"')?;
    let rest = rest.strip_prefix(b",\"RESULT\":\"")?.strip_prefix(&PAYLOAD_BYTES)?;
    (rest == b"\"}").then_some(())
}

/// Returns the job id and the attempt of an assignment, if it carries the expected payload.
fn parse_assignment(line: &[u8]) -> Option<(&[u8], &[u8])> {
    let (id, rest) = split_at_byte(line.strip_prefix(b"{\"TASK\":\"JOB\",\"JOB_ID\":\"")?, b'"')?;
    let (attempt, rest) = split_at_byte(rest.strip_prefix(b",\"ATTEMPT\":")?, b',')?;
    let rest =
        rest.strip_prefix(b"\"SERVICE\":\"bench\",\"METHOD\":\"run\",\"PARAMS\":\"")?.strip_prefix(&PAYLOAD_BYTES)?;
    rest.starts_with(b"\"").then_some((id, attempt))
}

/// Returns the bytes before and after the first `end`.
fn split_at_byte(text: &[u8], end: u8) -> Option<(&[u8], &[u8])> {
    let length = memchr::memchr(end, text)?;
    Some((&text[..length], &text[length + 1..]))
}

fn unexpected(name: &str, bytes: &[u8]) -> BenchError {
    format!("{name}: unexpected: {}", super::load::excerpt(bytes)).into()
}
