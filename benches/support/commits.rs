//! Clients that commit in a closed loop: each has a connection and a name of its own, and one write in flight.
//!
//! To our nodes a write is the next tick of a lease that the client holds, an entry of the ledger each time. To etcd it
//! is a PUT of the same number under a key of the same name. Every answer is checked in full: ours byte by byte, etcd's
//! by a revision that is higher than the last one.

use std::io::Write;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::json;

use super::Failure;
use super::cluster::Cluster;
use super::generator::{Clients, Generator, Workload};
use super::grpc::{self, Answer, Connection};
use super::load::text;
use super::process::query;

/// The first number that is written: all are equally long.
const FIRST: u64 = 10_000_000;

/// What a client says.
enum Voice {
    Line { line_before: String, answer_before: String },
    Grpc { key: String, connection: Connection, revision: u64 },
}

/// The clients of one cluster, each with the last number that it has written.
pub(crate) struct Commits(Vec<(Voice, u64)>);

impl Commits {
    /// So many clients, spread over these members.
    pub(crate) fn connect(cluster: &Cluster, members: &[usize], clients: usize) -> Result<Generator<Commits>, Failure> {
        // Nobody has claimed ticks of these leases, or written these keys, before.
        static CLUSTERS: AtomicU32 = AtomicU32::new(0);
        let number = CLUSTERS.fetch_add(1, Ordering::Relaxed);
        let mut generator = Generator::new(Box::new(Commits(Vec::new())), Clients::All, 1)?;
        for nth in 0..clients {
            let address = cluster.address(members[nth % members.len()]);
            let name = format!("bench-{number:03}-{nth:05}");
            let voice = match cluster.is_etcd() {
                true => Voice::Grpc { key: name, connection: Connection::new(), revision: 0 },
                false => lease(address, &name)?,
            };
            generator.workload.0.push((voice, FIRST));
            generator.connect(address, None)?;
        }
        Ok(generator)
    }
}

impl Workload for Commits {
    fn hello(&mut self, lane: usize, out: &mut Vec<u8>) {
        if let (Voice::Grpc { .. }, _) = self.0[lane] {
            grpc::hello(out);
        }
    }

    fn ask(&mut self, lane: usize, _one: usize, out: &mut Vec<u8>) -> Result<(), Failure> {
        let (voice, nth) = &mut self.0[lane];
        *nth += 1;
        match voice {
            Voice::Line { line_before, .. } => writeln!(out, "{line_before}{nth}}}")?,
            Voice::Grpc { key, connection, .. } => {
                let message = grpc::put_request(key, &nth.to_string());
                connection.call("/etcdserverpb.KV/Put", &message, out)?;
            }
        }
        Ok(())
    }

    fn take(&mut self, lane: usize, bytes: &[u8], out: &mut Vec<u8>) -> Result<(usize, usize), Failure> {
        match &mut self.0[lane] {
            (Voice::Line { .. }, _) if !bytes.ends_with(b"\n") => return Ok((0, 0)),
            (Voice::Line { answer_before, .. }, nth) => {
                if bytes != format!("{answer_before}{nth}}}\n").as_bytes() {
                    return Err(format!("a wrong answer: {}", text(bytes)).into());
                }
            }
            (Voice::Grpc { connection, revision, .. }, _) => {
                let mut answers = Vec::new();
                connection.hear(bytes, out, &mut answers)?;
                let Some(Answer { message, .. }) = answers.pop() else { return Ok((bytes.len(), 0)) };
                let message = message.ok_or("etcd has refused a PUT")?;
                let now = grpc::header(&message).and_then(|header| grpc::number(header, 3)).ok_or("no revision")?;
                if now <= *revision {
                    return Err(format!("the revision was {revision}, and is {now} after a PUT").into());
                }
                *revision = now;
            }
        }
        Ok((bytes.len(), 1))
    }
}

/// Acquires the lease of this name for an hour.
fn lease(address: SocketAddr, name: &str) -> Result<Voice, Failure> {
    let ask = json!({"TASK": "LEASE", "ACTION": "ACQUIRE", "NAME": name, "HOLDER": name, "TTL_MS": 3_600_000});
    let lease = query(address, &ask)?;
    if lease["RESPONSE"] != "OK" {
        return Err(format!("no lease: {lease}").into());
    }
    let fence = &lease["FENCE"];
    Ok(Voice::Line {
        line_before: format!(
            "{{\"TASK\":\"LEASE\",\"ACTION\":\"TICK\",\"NAME\":\"{name}\",\"HOLDER\":\"{name}\",\"FENCE\":{fence},\"TICK\":"
        ),
        answer_before: format!(
            "{{\"TASK\":\"LEASE\",\"RESPONSE\":\"OK\",\"NAME\":\"{name}\",\"HOLDER\":\"{name}\",\"FENCE\":{fence},\
             \"TTL_MS\":3600000,\"TICK\":"
        ),
    })
}
