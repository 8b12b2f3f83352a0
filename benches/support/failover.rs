//! Measures how long a cluster is unavailable for writes after its leader is killed.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::BenchError;
use super::cluster::ConsensusCluster;
use super::grpc::{self, GrpcConnection};
use super::load::excerpt;

/// How long a client waits for a write before sending the next one.
const WRITE_TIMEOUT: Duration = Duration::from_millis(20);
/// The benchmark fails if no write succeeds within this time.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);

/// Kills the leader, and returns the time from just before the kill until a write succeeds at another member. Each
/// survivor has a client that is already connected and starts writing as soon as the leader has exited. Afterwards,
/// restarts the killed member and waits until it has caught up.
pub(crate) fn measure_once(cluster: &mut ConsensusCluster) -> Result<Duration, BenchError> {
    let leader = cluster.leader()?;
    let killed = AtomicBool::new(false);
    let done = AtomicBool::new(false);
    let (begin, first) = thread::scope(|scope| -> Result<_, BenchError> {
        let survivors = (0..3).filter(|nth| *nth != leader);
        let mut clients = Vec::new();
        for nth in survivors {
            let address = cluster.address(nth);
            let is_etcd = cluster.is_etcd();
            let stream = TcpStream::connect(address)?;
            let killed = &killed;
            let done = &done;
            clients.push(scope.spawn(move || {
                write_until_success(stream, address, is_etcd, killed, done).map_err(|why| why.to_string())
            }));
        }
        let begin = cluster.kill(leader)?;
        killed.store(true, Ordering::Release);
        let mut first: Option<Instant> = None;
        for client in clients {
            let succeeded = client.join().map_err(|_| "a client has panicked")??;
            first = [first, succeeded].into_iter().flatten().min();
        }
        Ok((begin, first.ok_or("no write has succeeded")?))
    })?;
    cluster.restart(leader)?;
    Ok(first - begin)
}

/// Keeps writing until this client or another one succeeds. Returns the time of success if it was this client.
fn write_until_success(
    mut stream: TcpStream,
    address: SocketAddr,
    is_etcd: bool,
    killed: &AtomicBool,
    done: &AtomicBool,
) -> Result<Option<Instant>, BenchError> {
    stream.set_nodelay(true)?;
    let mut out = Vec::new();
    let mut input = Vec::new();
    let mut buffer = [0; 16 * 1024];
    let mut connection = is_etcd.then(GrpcConnection::new);
    if is_etcd {
        grpc::preface(&mut out);
    }
    stream.write_all(&out)?;
    while !killed.load(Ordering::Acquire) {
        thread::sleep(Duration::from_micros(200));
    }
    let begin = Instant::now();
    for nth in 0_u64.. {
        if done.load(Ordering::Acquire) {
            return Ok(None);
        }
        out.clear();
        match &mut connection {
            Some(connection) => {
                let message = grpc::put_request("failover", &nth.to_string());
                connection.call("/etcdserverpb.KV/Put", &message, &mut out)?;
            }
            None => {
                let value = 100 + nth % 100;
                let request = json!({"TASK": "SETTINGS", "NAME": "capacity", "VALUE": value, "ID": nth.to_string()});
                out = format!("{request}\n").into_bytes();
            }
        }
        stream.write_all(&out)?;
        let until = Instant::now() + WRITE_TIMEOUT;
        loop {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            stream.set_read_timeout(Some(left))?;
            let count = match stream.read(&mut buffer) {
                Ok(0) => return Err(format!("{address} has closed a connection").into()),
                Ok(count) => count,
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(error.into()),
            };
            let now = Instant::now();
            let succeeded = match &mut connection {
                Some(connection) => {
                    let mut answers = Vec::new();
                    out.clear();
                    connection.receive(&buffer[..count], &mut out, &mut answers)?;
                    stream.write_all(&out)?;
                    answers.iter().any(|answer| answer.message.is_some())
                }
                None => {
                    input.extend_from_slice(&buffer[..count]);
                    any_write_succeeded(&mut input)?
                }
            };
            if succeeded {
                done.store(true, Ordering::Release);
                return Ok(Some(now));
            }
        }
        if begin.elapsed() > FAILOVER_TIMEOUT {
            return Err(format!("{address}: no write has succeeded for {FAILOVER_TIMEOUT:?}").into());
        }
    }
    Ok(None)
}

/// Consumes the complete lines of `input`. Returns whether any of them confirms a write.
fn any_write_succeeded(input: &mut Vec<u8>) -> Result<bool, BenchError> {
    let Some(end) = memchr::memrchr(b'\n', input) else { return Ok(false) };
    let lines: Vec<u8> = input.drain(..=end).collect();
    let mut any = false;
    for line in lines.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
        let answer: Value = serde_json::from_slice(line)?;
        any |= match answer["RESPONSE"].as_str() {
            Some("OK") => true,
            // Retryable errors are expected.
            Some("ERROR") if answer["RETRY"] == true || answer["ERROR"] == "LOST" => false,
            _ => return Err(format!("a wrong answer: {}", excerpt(line)).into()),
        };
    }
    Ok(any)
}
