//! Job brokers as they are spoken to: submit a job, have a worker do it, get its result. Pure: bytes in, bytes out.
//!
//! Each broker has several connections, its lanes: the client's, one for each worker, and for beanstalkd one more,
//! because a connection that reserves a job does nothing else meanwhile. The generator moves bytes; a [`Workload`]
//! understands them.

use std::net::SocketAddr;

use super::Failure;
use super::generator::{Clients, Generator, Workload};

/// Payload of a job and of its result, in bytes.
pub(crate) const PAYLOAD: usize = 64;
/// The payload: every result is compared with it.
const BYTES: [u8; PAYLOAD] = *b"0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

/// The connection of the client.
pub(crate) const CLIENT: usize = 0;

/// The workers at a broker. Their connections are lanes 1 to `workers`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Crew {
    /// How many there are, at least 1.
    pub(crate) workers: usize,
    /// Jobs that each runs at a time. Those of gearmand and beanstalkd run one, whatever this is; those of NATS take
    /// what comes.
    pub(crate) slots: usize,
}

/// Connects these workers, and a client with `depth` jobs in flight, to the broker of this name.
pub(crate) fn connect(
    name: &str,
    to: SocketAddr,
    crew: Crew,
    depth: usize,
) -> Result<Generator<dyn Workload>, Failure> {
    let broker: Box<dyn Workload> = match name {
        "nats" => Box::new(Nats { crew, pongs: 0 }),
        "gearmand" => Box::new(Gearman { crew, asleep: 0 }),
        "beanstalkd" => Box::new(Beanstalk { crew, ready: 0 }),
        _ => Box::new(Node { crew, count: Vec::new(), welcomed: 0 }),
    };
    let mut generator = Generator::new(broker, Clients::First, depth)?;
    let lanes = 1 + crew.workers + usize::from(name == "beanstalkd");
    (0..lanes).try_for_each(|_| generator.connect(to, None))?;
    Ok(generator)
}

/// What a broker is asked to find out whether it runs, on a connection of its own.
pub(crate) fn knock(name: &str, address: SocketAddr) -> Result<Vec<u8>, Failure> {
    let question: &[u8] = match name {
        "nats" => b"PING\r\n",
        "gearmand" => b"version\n",
        "beanstalkd" => b"list-tubes-watched\r\n",
        _ => b"{\"TASK\":\"HEARTBEAT\"}\n",
    };
    super::process::exchange(address, question)
}

/// The node: SUBMIT with WAIT_MS.
struct Node {
    crew: Crew,
    /// The digits of the last request id.
    count: Vec<u8>,
    /// Workers that the master has welcomed.
    welcomed: usize,
}

/// The name of the worker on this lane, always of the same length.
fn worker_name(lane: usize) -> String {
    format!("bench-worker-{lane:02}")
}

impl Workload for Node {
    fn hello(&mut self, lane: usize, out: &mut Vec<u8>) {
        if lane != CLIENT {
            let name = worker_name(lane);
            let slots = self.crew.slots;
            let alive = format!(
                "{{\"WORKER\":\"ALIVE\",\"WORKER_UUID\":\"{name}\",\"SLOTS\":{slots},\"SERVICES\":[\"bench\"]}}\n"
            );
            out.extend_from_slice(alive.as_bytes());
        }
    }

    fn is_ready(&self) -> bool {
        self.welcomed == self.crew.workers
    }

    fn ask(&mut self, _: usize, jobs: usize, out: &mut Vec<u8>) -> Result<(), Failure> {
        for _ in 0..jobs {
            // Counted as text: formatting a number would be work that the client of no other broker does.
            match self.count.iter().rposition(|digit| *digit != b'9') {
                Some(at) => {
                    self.count[at] += 1;
                    self.count[at + 1..].fill(b'0');
                }
                None => self.count = format!("1{}", "0".repeat(self.count.len())).into_bytes(),
            }
            out.extend_from_slice(b"{\"TASK\":\"SUBMIT\",\"ID\":\"");
            out.extend_from_slice(&self.count);
            out.extend_from_slice(b"\",\"SERVICE\":\"bench\",\"WAIT_MS\":60000,\"PARAMS\":\"");
            out.extend_from_slice(&BYTES);
            out.extend_from_slice(b"\"}\n");
        }
        Ok(())
    }

    fn take(&mut self, lane: usize, bytes: &[u8], out: &mut Vec<u8>) -> Result<(usize, usize), Failure> {
        let mut taken = 0;
        let mut done = 0;
        while let Some(end) = memchr::memchr(b'\n', &bytes[taken..]) {
            let line = &bytes[taken..taken + end];
            taken += end + 1;
            if lane == CLIENT {
                answered(line).ok_or_else(|| wrong("node", line))?;
                done += 1;
            } else if line.starts_with(b"{\"TASK\":\"JOB\"") {
                let (id, attempt) = ordered(line).ok_or_else(|| wrong("node", line))?;
                out.extend_from_slice(b"{\"STATUS\":\"OK\",\"TASK\":\"JOB\",\"WORKER_UUID\":\"bench-worker-");
                out.extend_from_slice(&[b'0' + (lane / 10) as u8, b'0' + (lane % 10) as u8]);
                out.extend_from_slice(b"\",\"JOB_ID\":\"");
                out.extend_from_slice(id);
                out.extend_from_slice(b"\",\"ATTEMPT\":");
                out.extend_from_slice(attempt);
                out.extend_from_slice(b",\"RESULT\":\"");
                out.extend_from_slice(&BYTES);
                out.extend_from_slice(b"\"}\n");
            } else if line.starts_with(b"{\"TASK\":\"WORKER\"") {
                self.welcomed += 1;
            } else if !line.starts_with(b"{\"STATUS\":\"ACK\"") {
                return Err(wrong("node", line));
            }
        }
        Ok((taken, done))
    }
}

/// NATS: request and reply over two subjects, the workers as one queue group. Nothing is stored, nothing is
/// acknowledged.
struct Nats {
    crew: Crew,
    pongs: usize,
}

impl Workload for Nats {
    fn hello(&mut self, lane: usize, out: &mut Vec<u8>) {
        out.extend_from_slice(b"CONNECT {\"verbose\":false,\"pedantic\":false}\r\n");
        out.extend_from_slice(if lane == CLIENT { b"SUB inbox 1\r\n" } else { b"SUB work crew 1\r\n" });
        out.extend_from_slice(b"PING\r\n");
    }

    fn is_ready(&self) -> bool {
        self.pongs > self.crew.workers
    }

    fn ask(&mut self, _: usize, jobs: usize, out: &mut Vec<u8>) -> Result<(), Failure> {
        for _ in 0..jobs {
            out.extend_from_slice(b"PUB work inbox 64\r\n");
            out.extend_from_slice(&BYTES);
            out.extend_from_slice(b"\r\n");
        }
        Ok(())
    }

    fn take(&mut self, lane: usize, bytes: &[u8], out: &mut Vec<u8>) -> Result<(usize, usize), Failure> {
        let mut taken = 0;
        let mut done = 0;
        while let Some(end) = memchr::memchr(b'\n', &bytes[taken..]) {
            let line = &bytes[taken..taken + end];
            let after = taken + end + 1;
            if line.starts_with(b"MSG ") {
                if bytes.len() < after + PAYLOAD + 2 {
                    break;
                }
                if bytes[after..after + PAYLOAD] != BYTES {
                    return Err(wrong("nats", &bytes[taken..]));
                }
                taken = after + PAYLOAD + 2;
                if lane == CLIENT {
                    done += 1;
                } else {
                    out.extend_from_slice(b"PUB inbox 64\r\n");
                    out.extend_from_slice(&BYTES);
                    out.extend_from_slice(b"\r\n");
                }
                continue;
            }
            taken = after;
            match line.trim_ascii() {
                b"PONG" => self.pongs += 1,
                b"PING" => out.extend_from_slice(b"PONG\r\n"),
                info if info.starts_with(b"INFO") => {}
                other => return Err(wrong("nats", other)),
            }
        }
        Ok((taken, done))
    }
}

/// gearmand: foreground jobs; each worker grabs one at a time, as its workers do.
struct Gearman {
    crew: Crew,
    /// How often a worker has gone to sleep because there was no job.
    asleep: usize,
}

impl Gearman {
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

impl Workload for Gearman {
    fn hello(&mut self, lane: usize, out: &mut Vec<u8>) {
        if lane != CLIENT {
            Self::packet(out, 1, &[b"bench"]);
            Self::packet(out, 9, &[]);
        }
    }

    fn is_ready(&self) -> bool {
        self.asleep >= self.crew.workers
    }

    fn ask(&mut self, _: usize, jobs: usize, out: &mut Vec<u8>) -> Result<(), Failure> {
        for _ in 0..jobs {
            Self::packet(out, 7, &[b"bench\0\0", &BYTES]);
        }
        Ok(())
    }

    fn take(&mut self, lane: usize, bytes: &[u8], out: &mut Vec<u8>) -> Result<(usize, usize), Failure> {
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
            match (lane, kind) {
                // JOB_CREATED.
                (CLIENT, 8) => {}
                // WORK_COMPLETE.
                (CLIENT, 13) if body.ends_with(&BYTES) => done += 1,
                // NO_JOB: sleep until one comes.
                (_, 10) => {
                    self.asleep += 1;
                    Self::packet(out, 4, &[]);
                }
                // NOOP.
                (_, 6) => Self::packet(out, 9, &[]),
                // JOB_ASSIGN.
                (_, 11) if body.ends_with(&BYTES) => {
                    let handle = body.split(|byte| *byte == 0).next().unwrap_or_default();
                    Self::packet(out, 13, &[handle, b"\0", &BYTES]);
                    Self::packet(out, 9, &[]);
                }
                _ => return Err(wrong("gearmand", body)),
            }
        }
        Ok((taken, done))
    }
}

/// beanstalkd: one tube for jobs, one for results.
struct Beanstalk {
    crew: Crew,
    ready: usize,
}

impl Beanstalk {
    /// The connection on which the client waits for results.
    fn results(&self) -> usize {
        1 + self.crew.workers
    }

    fn put(out: &mut Vec<u8>) {
        out.extend_from_slice(b"put 0 0 60 64\r\n");
        out.extend_from_slice(&BYTES);
        out.extend_from_slice(b"\r\n");
    }
}

impl Workload for Beanstalk {
    fn hello(&mut self, lane: usize, out: &mut Vec<u8>) {
        out.extend_from_slice(match lane {
            CLIENT => b"use work\r\n",
            _ if lane == self.results() => b"watch result\r\nreserve\r\n",
            _ => b"watch work\r\nuse result\r\nreserve\r\n",
        });
    }

    fn is_ready(&self) -> bool {
        self.ready >= 2 + 2 * self.crew.workers
    }

    fn ask(&mut self, _: usize, jobs: usize, out: &mut Vec<u8>) -> Result<(), Failure> {
        for _ in 0..jobs {
            Self::put(out);
        }
        Ok(())
    }

    fn take(&mut self, lane: usize, bytes: &[u8], out: &mut Vec<u8>) -> Result<(usize, usize), Failure> {
        let mut taken = 0;
        let mut done = 0;
        while let Some(end) = memchr::memchr(b'\n', &bytes[taken..]) {
            let line = &bytes[taken..taken + end];
            let after = taken + end + 1;
            if let Some(rest) = line.strip_prefix(b"RESERVED ") {
                if bytes.len() < after + PAYLOAD + 2 {
                    break;
                }
                if bytes[after..after + PAYLOAD] != BYTES {
                    return Err(wrong("beanstalkd", &bytes[taken..]));
                }
                taken = after + PAYLOAD + 2;
                let id = rest.split(|byte| *byte == b' ').next().unwrap_or_default();
                if lane == self.results() {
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
                other => return Err(wrong("beanstalkd", other)),
            }
        }
        Ok((taken, done))
    }
}

// The node writes its fields in a fixed order, so that its lines are read from one to the next, as those of NATS are:
// searching them for each field took the generator twice as long as everything else together.

/// Whether this answer is the right one: that its job is OK, with the payload as its result.
fn answered(line: &[u8]) -> Option<()> {
    let rest = line.strip_prefix(b"{\"TASK\":\"SUBMIT\",\"RESPONSE\":\"OK\",\"ID\":\"")?;
    let (_, rest) = until(rest, b'"')?;
    let (_, rest) = until(rest.strip_prefix(b",\"JOB_ID\":\"")?, b'"')?;
    let (_, rest) = until(rest.strip_prefix(b",\"STATUS\":\"OK\",\"ATTEMPT\":")?, b',')?;
    let (_, rest) = until(rest.strip_prefix(b"\"WORKER_UUID\":\"")?, b'"')?;
    let rest = rest.strip_prefix(b",\"RESULT\":\"")?.strip_prefix(&BYTES)?;
    (rest == b"\"}").then_some(())
}

/// The job and the attempt of an order with the payload.
fn ordered(line: &[u8]) -> Option<(&[u8], &[u8])> {
    let (id, rest) = until(line.strip_prefix(b"{\"TASK\":\"JOB\",\"JOB_ID\":\"")?, b'"')?;
    let (attempt, rest) = until(rest.strip_prefix(b",\"ATTEMPT\":")?, b',')?;
    let rest = rest.strip_prefix(b"\"SERVICE\":\"bench\",\"METHOD\":\"run\",\"PARAMS\":\"")?.strip_prefix(&BYTES)?;
    rest.starts_with(b"\"").then_some((id, attempt))
}

/// What comes before this byte, and behind it.
fn until(text: &[u8], end: u8) -> Option<(&[u8], &[u8])> {
    let length = memchr::memchr(end, text)?;
    Some((&text[..length], &text[length + 1..]))
}

fn wrong(name: &str, bytes: &[u8]) -> Failure {
    format!("{name}: unexpected: {}", super::load::text(bytes)).into()
}
