//! A closed-loop write workload for a consensus cluster. Each client has its own connection and key, and one write in
//! flight.
//!
//! For the node, a write claims the next tick of a lease that the client holds, which appends one ledger entry. For
//! etcd, it is a PUT of the same number under a key of the same name. Every answer is checked: the node's byte by byte,
//! and etcd's for an increasing revision.

use std::io::Write;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::json;

use super::BenchError;
use super::cluster::ConsensusCluster;
use super::generator::{ClientMode, Generator, Workload};
use super::grpc::{self, GrpcConnection, GrpcResponse};
use super::load::excerpt;
use super::process::query;

/// The starting value, chosen so that all written numbers have the same length.
const FIRST_VALUE: u64 = 10_000_000;

/// The protocol state of one client.
enum CommitClient {
    Line { request_prefix: String, answer_prefix: String },
    Grpc { key: String, connection: GrpcConnection, revision: u64 },
}

/// The clients of one cluster, each with the last number that it has written.
pub(crate) struct CommitWorkload(Vec<(CommitClient, u64)>);

impl CommitWorkload {
    /// Connects this many clients, spread over the given members.
    pub(crate) fn connect(
        cluster: &ConsensusCluster,
        members: &[usize],
        clients: usize,
    ) -> Result<Generator<CommitWorkload>, BenchError> {
        // This counter makes the lease names and keys unique, so none has been used before.
        static CLUSTERS: AtomicU32 = AtomicU32::new(0);
        let number = CLUSTERS.fetch_add(1, Ordering::Relaxed);
        let mut generator = Generator::new(Box::new(CommitWorkload(Vec::new())), ClientMode::All, 1)?;
        for nth in 0..clients {
            let address = cluster.address(members[nth % members.len()]);
            let name = format!("bench-{number:03}-{nth:05}");
            let client = match cluster.is_etcd() {
                true => CommitClient::Grpc { key: name, connection: GrpcConnection::new(), revision: 0 },
                false => acquire_lease(address, &name)?,
            };
            generator.workload.0.push((client, FIRST_VALUE));
            generator.connect(address, None)?;
        }
        Ok(generator)
    }
}

impl Workload for CommitWorkload {
    fn handshake(&mut self, conn: usize, out: &mut Vec<u8>) {
        if let (CommitClient::Grpc { .. }, _) = self.0[conn] {
            grpc::preface(out);
        }
    }

    fn write_requests(&mut self, conn: usize, _one: usize, out: &mut Vec<u8>) -> Result<(), BenchError> {
        let (client, nth) = &mut self.0[conn];
        *nth += 1;
        match client {
            CommitClient::Line { request_prefix, .. } => writeln!(out, "{request_prefix}{nth}}}")?,
            CommitClient::Grpc { key, connection, .. } => {
                let message = grpc::put_request(key, &nth.to_string());
                connection.call("/etcdserverpb.KV/Put", &message, out)?;
            }
        }
        Ok(())
    }

    fn parse_replies(&mut self, conn: usize, bytes: &[u8], out: &mut Vec<u8>) -> Result<(usize, usize), BenchError> {
        match &mut self.0[conn] {
            (CommitClient::Line { .. }, _) if !bytes.ends_with(b"\n") => return Ok((0, 0)),
            (CommitClient::Line { answer_prefix, .. }, nth) => {
                if bytes != format!("{answer_prefix}{nth}}}\n").as_bytes() {
                    return Err(format!("a wrong answer: {}", excerpt(bytes)).into());
                }
            }
            (CommitClient::Grpc { connection, revision, .. }, _) => {
                let mut answers = Vec::new();
                connection.receive(bytes, out, &mut answers)?;
                let Some(GrpcResponse { message, .. }) = answers.pop() else { return Ok((bytes.len(), 0)) };
                let message = message.ok_or("etcd has refused a PUT")?;
                let now =
                    grpc::header(&message).and_then(|header| grpc::varint_field(header, 3)).ok_or("no revision")?;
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
fn acquire_lease(address: SocketAddr, name: &str) -> Result<CommitClient, BenchError> {
    let ask = json!({"TASK": "LEASE", "ACTION": "ACQUIRE", "NAME": name, "HOLDER": name, "TTL_MS": 3_600_000});
    let lease = query(address, &ask)?;
    if lease["RESPONSE"] != "OK" {
        return Err(format!("no lease: {lease}").into());
    }
    let fence = &lease["FENCE"];
    Ok(CommitClient::Line {
        request_prefix: format!(
            "{{\"TASK\":\"LEASE\",\"ACTION\":\"TICK\",\"NAME\":\"{name}\",\"HOLDER\":\"{name}\",\"FENCE\":{fence},\"TICK\":"
        ),
        answer_prefix: format!(
            "{{\"TASK\":\"LEASE\",\"RESPONSE\":\"OK\",\"NAME\":\"{name}\",\"HOLDER\":\"{name}\",\"FENCE\":{fence},\
             \"TTL_MS\":3600000,\"TICK\":"
        ),
    })
}
