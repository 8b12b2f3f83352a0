//! What d550743 added to the library: this file compiles while it exists. Written by record.py; do not edit.
#![cfg_attr(rustfmt, rustfmt::skip)]
#![allow(warnings, clippy::all)]
use mutirao as m;
use std::{fmt::Debug, hash::Hash, result::Result};
fn any<T>() -> T { loop {} }
trait Auto: Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe {}
impl<T: ?Sized + Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe> Auto for T {}
const _: () = { fn check() {
 let _: m::Address = any::<m::wire::Address>();
 match any::<m::Address>() { m::Address { host, port } => { let _: m::wire::Host = host; let _: u16 = port; } }
} };
const _: () = { fn check() {
 let _: fn(std::net::SocketAddr) -> m::Address = <m::Address>::of;
 let _: fn(&m::Address) -> Option<std::net::SocketAddr> = <m::Address>::socket;
 let _: fn(&m::Address) -> bool = <m::Address>::is_loopback;
 let _: fn(&m::Address) -> bool = <m::Address>::is_wildcard;
} };
const _: () = { fn check() where m::Address: Auto + Clone + Debug + Eq + Hash + Ord + PartialEq + PartialOrd + std::fmt::Display + std::str::FromStr<Err = m::errors::AddressError> {} };
const _: () = { fn check() where m::wire::Listens: From<m::Address> {} };
const _: () = { fn check() {
 let _: m::Certificates = any::<m::net::Certificates>();
 match any::<m::Certificates>() { m::Certificates { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn() -> m::net::CertificateFiles = <m::Certificates>::files;
 let _: fn(&m::Certificates) -> bool = <m::Certificates>::serves;
 let _: fn(&m::Certificates) -> bool = <m::Certificates>::has_authority;
 let _: fn(&m::Certificates) -> bool = <m::Certificates>::authenticates_clients;
} };
const _: () = { fn check() where m::Certificates: Auto + Clone + Debug {} };
const _: () = { fn check() {
 let _: m::Change = any::<m::wire::shared::Change>();
 match any::<m::Change>() {
  m::Change::Published(f0) => { let _: m::Entry = f0; }
  m::Change::Removed { key, version } => { let _: String = key; let _: m::Version = version; }
  m::Change::Current => { }
 }
} };
const _: () = { fn check() {
 { const fn f(a0: &m::Change) -> &'static str { <m::Change>::word(a0) } }
} };
const _: () = { fn check() where m::Change: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::Changes>() { m::Changes { .. } => { } }
} };
const _: () = { fn check() where m::Changes: Iterator<Item = Result<m::Change, m::Error>> + Send + Sync + Unpin {} };
const _: () = { fn check() {
 match any::<m::Claims>() { m::Claims { id, subject, role, methods, expires, .. } => { let _: String = id; let _: Option<String> = subject; let _: m::TokenRole = role; let _: Vec<String> = methods; let _: u64 = expires; } }
} };
const _: () = { fn check<'de>() {
 fn need<'de>() where m::Claims: serde::de::Deserialize<'de> {} need();
} };
const _: () = { fn check() where m::Claims: Auto + Clone + Debug + Eq + PartialEq + serde::ser::Serialize {} };
const _: () = { fn check() {
 match any::<m::Client>() { m::Client { .. } => { } }
} };
const _: () = { fn check() {
 { fn f(a0: (impl std::fmt::Display)) -> Result<m::Client, m::Error> { <m::Client>::new(a0) } }
 let _: fn(m::Client, std::time::Duration) -> m::Client = <m::Client>::patience;
 let _: fn(m::Client, m::Token) -> m::Client = <m::Client>::token;
 let _: fn(m::Client, m::Certificates) -> m::Client = <m::Client>::tls;
 let _: fn(m::Client, std::time::Duration) -> m::Client = <m::Client>::timeout;
 let _: fn(&mut m::Client, &str, serde_json::Value) -> Result<m::JobId, m::Error> = <m::Client>::submit;
 let _: fn(&mut m::Client, m::Submit) -> Result<m::JobView, m::Error> = <m::Client>::submit_job;
 let _: fn(&mut m::Client, &m::JobId) -> Result<serde_json::Value, m::Error> = <m::Client>::wait;
 { fn f(a0: &mut m::Client, a1: &m::JobId, a2: (impl FnMut(&m::JobOutput))) -> Result<serde_json::Value, m::Error> { <m::Client>::follow(a0, a1, a2) } }
 let _: fn(&mut m::Client, &m::JobId, std::time::Duration) -> Result<m::JobView, m::Error> = <m::Client>::status;
 let _: fn(&mut m::Client, &m::JobId) -> Result<m::JobView, m::Error> = <m::Client>::cancel;
 let _: fn(&mut m::Client, m::JobsQuery) -> Result<Vec<m::JobView>, m::Error> = <m::Client>::jobs;
 let _: fn(&mut m::Client, &str, serde_json::Value) -> Result<serde_json::Value, m::Error> = <m::Client>::call;
 let _: fn(&m::Client) -> Result<m::Events, m::Error> = <m::Client>::events;
 let _: fn(&m::Client, &str) -> Result<m::Lock, m::Error> = <m::Client>::lock;
 let _: fn(&m::Client, &str) -> Result<Option<m::Lock>, m::Error> = <m::Client>::try_lock;
 let _: fn(&mut m::Client, &serde_json::Value) -> Result<serde_json::Value, m::Error> = <m::Client>::ask;
} };
const _: () = { fn check() {
 { fn f(a0: &mut m::Client, a1: &str, a2: (impl std::convert::AsRef<[u8]>)) -> Result<m::Version, m::Error> { <m::Client>::publish(a0, a1, a2) } }
 { fn f(a0: &mut m::Client, a1: &str, a2: (impl std::convert::AsRef<[u8]>), a3: std::time::Duration) -> Result<m::Version, m::Error> { <m::Client>::publish_for(a0, a1, a2, a3) } }
 let _: fn(&mut m::Client, &str) -> Result<m::Version, m::Error> = <m::Client>::delete;
 let _: fn(&mut m::Client, &str) -> Result<Option<Vec<u8>>, m::Error> = <m::Client>::read;
 let _: fn(&mut m::Client, &str) -> Result<Vec<m::Entry>, m::Error> = <m::Client>::keys;
 let _: fn(&m::Client, &str) -> Result<m::Changes, m::Error> = <m::Client>::watch;
} };
const _: () = { fn check() where m::Client: Send + Sync + Unpin {} };
const _: () = { fn check() {
 let _: m::Context = any::<m::service::Context>();
 match any::<m::Context>() { m::Context { .. } => { } }
} };
const _: () = { fn check() {
 let _: for<'s> fn(&'s m::Context) -> Option<&'s m::wire::Attempt> = <m::Context>::attempt;
 let _: for<'s> fn(&'s m::Context) -> Option<&'s m::JobFiles> = <m::Context>::files;
 let _: fn(&m::Context) -> std::time::Instant = <m::Context>::deadline;
 let _: fn(&m::Context) -> std::time::Duration = <m::Context>::remaining;
 let _: fn(&m::Context) -> bool = <m::Context>::is_stopped;
 let _: fn(&m::Context, std::time::Duration) -> bool = <m::Context>::wait;
 let _: fn(&m::Context, m::Stream, &str) = <m::Context>::print;
 let _: fn(&m::Context, m::Stream, &[u8]) = <m::Context>::print_bytes;
} };
const _: () = { fn check() where m::Context: Clone + Send + Sync + Unpin {} };
const _: () = { fn check() {
 let _: m::Entry = any::<m::wire::shared::Entry>();
 match any::<m::Entry>() { m::Entry { key, version, size, ttl, value, next } => { let _: String = key; let _: m::Version = version; let _: u64 = size; let _: Option<std::time::Duration> = ttl; let _: Option<std::sync::Arc<[u8]>> = value; let _: Option<u64> = next; } }
} };
const _: () = { fn check() where m::Entry: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::Error>() {
  m::Error::Connection(f0) => { let _: m::errors::ConnectionError = f0; }
  m::Error::Refused(f0, f1) => { let _: m::Address = f0; let _: m::errors::ErrorAnswer = f1; }
  m::Error::Unexpected(f0, f1) => { let _: m::Address = f0; let _: String = f1; }
  m::Error::TooLong(f0) => { let _: usize = f0; }
  m::Error::ValueTooLong => { }
  m::Error::Stopped => { }
  m::Error::Redirected(f0) => { let _: m::Address = f0; }
  m::Error::Job(f0) => { let _: Box<m::JobView> = f0; }
  m::Error::Address(f0) => { let _: m::errors::AddressError = f0; }
  m::Error::Target(f0) => { let _: m::errors::TargetError = f0; }
  _ => {} }
} };
const _: () = { fn check() {
 let _: fn(&m::Error) -> bool = <m::Error>::retry;
} };
const _: () = { fn check() where m::Error: Debug + From<m::errors::AddressError> + From<m::errors::ConnectionError> + From<m::errors::TargetError> + Send + Sync + Unpin + std::error::Error + std::fmt::Display {} };
const _: () = { fn check() {
 let _: m::Event = any::<m::wire::Event>();
 match any::<m::Event>() { m::Event { kind, seq, server_id, address, detail } => { let _: m::EventKind = kind; let _: u64 = seq; let _: Option<m::ServerId> = server_id; let _: Option<m::Address> = address; let _: String = detail; } }
} };
const _: () = { fn check() where m::Event: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 let _: m::EventKind = any::<m::wire::EventKind>();
 match any::<m::EventKind>() {
  m::EventKind::PeerLearnt => { }
  m::EventKind::PeerAlive => { }
  m::EventKind::PeerTimeout => { }
  m::EventKind::PeerLeft => { }
  m::EventKind::PeerReplaced => { }
  m::EventKind::PeerForgotten => { }
  m::EventKind::Saturated => { }
  m::EventKind::Released => { }
  m::EventKind::Hot => { }
  m::EventKind::Cool => { }
  m::EventKind::WorkerJoined => { }
  m::EventKind::WorkerLost => { }
  m::EventKind::WorkerLeft => { }
  m::EventKind::LoanAsked => { }
  m::EventKind::LoanAccepted => { }
  m::EventKind::LoanRefused => { }
  m::EventKind::WorkerLent => { }
  m::EventKind::WorkerBorrowed => { }
  m::EventKind::WorkerReturned => { }
  m::EventKind::LoanEnded => { }
  m::EventKind::WorkerRecalled => { }
  m::EventKind::WorkerAdopted => { }
  m::EventKind::WorkerQuarantined => { }
  m::EventKind::JobEnded => { }
  m::EventKind::JobBuried => { }
  m::EventKind::StoreFailed => { }
  m::EventKind::StoreSlow => { }
  m::EventKind::StoreWell => { }
  m::EventKind::Leader => { }
  m::EventKind::GroupJoined => { }
  m::EventKind::GroupLeft => { }
  m::EventKind::GroupsMeet => { }
  m::EventKind::Twins => { }
  m::EventKind::QuorumLost => { }
  m::EventKind::QuorumBack => { }
  m::EventKind::MemberAdmitted => { }
  m::EventKind::MemberRemoved => { }
  m::EventKind::SupervisorReached => { }
  m::EventKind::SupervisorUnreachable => { }
  m::EventKind::Stopping => { }
 }
} };
const _: () = { fn check() {
 let _: [m::EventKind; 40] = const { <m::EventKind>::ALL };
 { const fn f(a0: m::EventKind) -> &'static str { <m::EventKind>::as_str(a0) } }
 let _: fn(&str) -> Option<m::EventKind> = <m::EventKind>::parse;
} };
const _: () = { fn check() {
 { const fn f(a0: m::EventKind) -> &'static str { <m::EventKind>::about(a0) } }
} };
const _: () = { fn check() where m::EventKind: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::Events>() { m::Events { .. } => { } }
} };
const _: () = { fn check() where m::Events: Iterator<Item = Result<m::Event, m::Error>> + Send + Sync + Unpin {} };
const _: () = { fn check() {
 let _: m::Failure = any::<m::service::Failure>();
 match any::<m::Failure>() { m::Failure { detail, result, retry } => { let _: String = detail; let _: Option<serde_json::Value> = result; let _: bool = retry; } }
} };
const _: () = { fn check() {
 { fn f(a0: (impl Into<String>)) -> m::Failure { <m::Failure>::refused(a0) } }
 { fn f(a0: (impl Into<String>)) -> m::Failure { <m::Failure>::broken(a0) } }
 let _: fn(m::Failure, serde_json::Value) -> m::Failure = <m::Failure>::with;
} };
const _: () = { fn check() where m::Failure: Auto + Clone + Debug + PartialEq {} };
const _: () = { fn check() where m::core::Outcome: From<m::Failure> {} };
const _: () = { fn check() {
 let _: m::JobFiles = any::<m::service::JobFiles>();
 match any::<m::JobFiles>() { m::JobFiles { dir, input, output, .. } => { let _: std::path::PathBuf = dir; let _: Option<std::path::PathBuf> = input; let _: std::path::PathBuf = output; } }
} };
const _: () = { fn check() where m::JobFiles: Auto + Clone + Debug {} };
const _: () = { fn check() {
 let _: m::JobId = any::<m::wire::JobId>();
 match any::<m::JobId>() { m::JobId { .. } => { } }
} };
const _: () = { fn check() {
 { fn f(a0: (impl std::convert::AsRef<str>)) -> Option<m::JobId> { <m::JobId>::new(a0) } }
 let _: for<'s> fn(&'s m::JobId) -> &'s str = <m::JobId>::as_str;
} };
const _: () = { fn check() where m::JobId: Auto + Clone + Debug + Eq + Hash + Ord + PartialEq + PartialOrd + std::fmt::Display {} };
const _: () = { fn check() {
 let _: m::JobOutput = any::<m::wire::JobOutput>();
 match any::<m::JobOutput>() { m::JobOutput { job_id, attempt, at, stream, altered, data } => { let _: m::JobId = job_id; let _: u32 = attempt; let _: Option<u64> = at; let _: m::Stream = stream; let _: bool = altered; let _: Vec<u8> = data; } }
} };
const _: () = { fn check() {
 let _: fn(&m::JobOutput) -> Option<u64> = <m::JobOutput>::end;
 let _: fn(&m::JobOutput) -> m::JobOutput = <m::JobOutput>::as_text;
} };
const _: () = { fn check() where m::JobOutput: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 let _: m::JobStatus = any::<m::wire::JobStatus>();
 match any::<m::JobStatus>() {
  m::JobStatus::Delayed => { }
  m::JobStatus::Queued => { }
  m::JobStatus::Running => { }
  m::JobStatus::Ok => { }
  m::JobStatus::Nok => { }
  m::JobStatus::Cancelled => { }
  m::JobStatus::Buried => { }
 }
} };
const _: () = { fn check() {
 let _: [m::JobStatus; 7] = const { <m::JobStatus>::ALL };
 { const fn f(a0: m::JobStatus) -> &'static str { <m::JobStatus>::as_str(a0) } }
 let _: fn(&str) -> Option<m::JobStatus> = <m::JobStatus>::parse;
} };
const _: () = { fn check() {
 { const fn f(a0: m::JobStatus) -> bool { <m::JobStatus>::is_ended(a0) } }
} };
const _: () = { fn check() where m::JobStatus: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 let _: m::JobView = any::<m::wire::JobView>();
 match any::<m::JobView>() { m::JobView { job_id, status, service, method, attempt, age, worker, result, reason } => { let _: m::JobId = job_id; let _: m::JobStatus = status; let _: Option<m::ServiceName> = service; let _: Option<m::ServiceName> = method; let _: u32 = attempt; let _: Option<std::time::Duration> = age; let _: Option<m::ServerId> = worker; let _: Option<m::Json> = result; let _: Option<String> = reason; } }
} };
const _: () = { fn check() where m::JobView: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 let _: m::JobsQuery = any::<m::wire::JobsQuery>();
 match any::<m::JobsQuery>() { m::JobsQuery { list, status, service, after } => { let _: bool = list; let _: Option<m::JobStatus> = status; let _: Option<m::ServiceName> = service; let _: Option<m::JobId> = after; } }
} };
const _: () = { fn check() where m::JobsQuery: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 let _: m::Json = any::<m::wire::Json>();
 match any::<m::Json>() { m::Json { .. } => { } }
} };
const _: () = { fn check() {
 { fn f(a0: (impl Into<std::sync::Arc<str>>)) -> Option<m::Json> { <m::Json>::new(a0) } }
 let _: fn(&str) -> m::Json = <m::Json>::string;
 let _: fn(&serde_json::Value) -> m::Json = <m::Json>::of;
 let _: fn(&m::Json) -> serde_json::Value = <m::Json>::value;
 let _: fn(&m::Json, &str) -> Option<m::Json> = <m::Json>::member;
 let _: fn() -> m::Json = <m::Json>::null;
 let _: for<'s> fn(&'s m::Json) -> &'s str = <m::Json>::as_str;
} };
const _: () = { fn check() where m::Json: Auto + Clone + Debug + Eq + Hash + Ord + PartialEq + PartialOrd + std::fmt::Display {} };
const _: () = { fn check() {
 match any::<m::Lock>() { m::Lock { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn(&m::Lock) -> u64 = <m::Lock>::fence;
 let _: fn(&m::Lock) -> bool = <m::Lock>::is_held;
} };
const _: () = { fn check() where m::Lock: Send + Sync + Unpin {} };
const _: () = { fn check() {
 match any::<m::Master>() { m::Master { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn(m::Master, std::net::SocketAddr) -> m::Master = <m::Master>::listen;
 { fn f(a0: m::Master, a1: (impl Into<String>)) -> m::Master { <m::Master>::name(a0, a1) } }
 { fn f(a0: m::Master, a1: (impl Into<std::path::PathBuf>)) -> m::Master { <m::Master>::data_dir(a0, a1) } }
 let _: fn(m::Master) -> m::Master = <m::Master>::ephemeral;
 let _: fn(m::Master, m::Secret) -> m::Master = <m::Master>::secret;
 { fn f(a0: m::Master, a1: (impl Into<m::SealKey>)) -> m::Master { <m::Master>::seal_key(a0, a1) } }
 let _: fn(m::Master, m::Certificates) -> m::Master = <m::Master>::tls;
 let _: fn(m::Master, m::service::Redis) -> m::Master = <m::Master>::redis;
 { fn f(a0: m::Master, a1: (impl m::Service)) -> m::Master { <m::Master>::service(a0, a1) } }
 { fn f(a0: m::Master, a1: &str, a2: (impl Fn(&serde_json::Value, &m::Context) -> Result<serde_json::Value, m::Failure> + Send + Sync + 'static)) -> m::Master { <m::Master>::method(a0, a1, a2) } }
 { fn f(a0: m::Master, a1: (impl FnMut(&m::Event) + Send + 'static)) -> m::Master { <m::Master>::on_event(a0, a1) } }
 { fn f(a0: m::Master, a1: (impl FnOnce(&mut m::Setup))) -> m::Master { <m::Master>::with(a0, a1) } }
 let _: fn(m::Master) -> Result<m::Running, m::StartError> = <m::Master>::start;
 let _: fn(m::Master) -> Result<m::Stop, m::StartError> = <m::Master>::run;
} };
const _: () = { fn check() {
 let _: fn() -> m::Master = <m::Master>::new;
 let _: fn(m::Master, u16) -> m::Master = <m::Master>::port;
 { fn f(a0: m::Master, a1: (impl std::fmt::Display)) -> m::Master { <m::Master>::peer(a0, a1) } }
} };
const _: () = { fn check() where m::Master: Default + Send + Unpin {} };
const _: () = { fn check() {
 match any::<m::Member>() { m::Member { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn(u16) -> m::Member = <m::Member>::new;
 { fn f(a0: m::Member, a1: (impl Fn(&mut m::Setup) + Send + 'static)) -> m::Member { <m::Member>::with(a0, a1) } }
 { fn f(a0: &mut m::Member, a1: (impl std::fmt::Display)) -> Result<(), m::Error> { <m::Member>::set(a0, a1) } }
 let _: fn(&mut m::Member) -> Result<std::net::SocketAddr, m::StartError> = <m::Member>::join;
 let _: fn(&mut m::Member) -> Result<std::net::SocketAddr, m::StartError> = <m::Member>::start;
 let _: fn(&mut m::Member) = <m::Member>::stop;
 let _: fn(&m::Member) -> Vec<m::NodeEntry> = <m::Member>::get;
 { fn f(a0: &mut m::Member, a1: &str, a2: (impl std::convert::AsRef<[u8]>)) -> Result<m::Version, m::Error> { <m::Member>::publish(a0, a1, a2) } }
 let _: fn(&mut m::Member, &str) -> Result<Option<Vec<u8>>, m::Error> = <m::Member>::read;
 let _: for<'s> fn(&'s mut m::Member) -> Result<&'s mut m::Client, m::Error> = <m::Member>::client;
} };
const _: () = { fn check() where m::Member: Send + Unpin {} };
const _: () = { fn check() {
 let _: m::NodeEntry = any::<m::wire::NodeEntry>();
 match any::<m::NodeEntry>() { m::NodeEntry { key, server_id, name, address, role, group, group_id, leads, status, last_seen, rtt, load, score, learnt, reason } => { let _: String = key; let _: Option<m::ServerId> = server_id; let _: Option<String> = name; let _: m::Address = address; let _: Option<m::settings::Role> = role; let _: Option<String> = group; let _: Option<m::wire::GroupId> = group_id; let _: bool = leads; let _: m::wire::Status = status; let _: Option<std::time::Duration> = last_seen; let _: Option<std::time::Duration> = rtt; let _: Option<m::wire::LoadReport> = load; let _: Option<m::wire::Score> = score; let _: m::wire::Learnt = learnt; let _: String = reason; } }
} };
const _: () = { fn check() where m::NodeEntry: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 let _: m::Running = any::<m::net::Running>();
 match any::<m::Running>() { m::Running { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn(&m::Running) -> std::net::SocketAddr = <m::Running>::address;
 let _: fn(&m::Running) = <m::Running>::stop;
 let _: fn(m::Running) -> Result<m::Stop, m::errors::RunError> = <m::Running>::join;
} };
const _: () = { fn check() where m::Running: Send + Sync + Unpin {} };
const _: () = { fn check() {
 let _: m::SealKey = any::<m::store::SealKey>();
 match any::<m::SealKey>() { m::SealKey { .. } => { } }
} };
const _: () = { fn check() {
 { fn f(a0: (impl std::convert::AsRef<std::path::Path>)) -> Result<m::SealKey, m::errors::SecretError> { <m::SealKey>::read(a0) } }
} };
const _: () = { fn check() where m::SealKey: Auto + Clone + Debug + From<m::Secret> {} };
const _: () = { fn check() {
 match any::<m::Secret>() { m::Secret { .. } => { } }
} };
const _: () = { fn check() {
 { fn f(a0: (impl std::convert::AsRef<std::path::Path>)) -> Result<m::Secret, m::errors::SecretError> { <m::Secret>::watch(a0) } }
} };
const _: () = { fn check() {
 { fn f(a0: (impl std::convert::AsRef<[u8]>)) -> Result<m::Secret, m::errors::SecretError> { <m::Secret>::new(a0) } }
 { fn f(a0: (impl std::convert::AsRef<std::path::Path>)) -> Result<m::Secret, m::errors::SecretError> { <m::Secret>::read(a0) } }
 { fn f(a0: (impl std::convert::AsRef<std::path::Path>)) -> Result<m::Secret, m::errors::SecretError> { <m::Secret>::create(a0) } }
} };
const _: () = { fn check() {
 let _: fn(&m::Secret, &m::TokenRequest) -> Result<m::Token, m::errors::TokenError> = <m::Secret>::issue;
} };
const _: () = { fn check() where m::Secret: Auto + Clone + Debug {} };
const _: () = { fn check() where m::SealKey: From<m::Secret> {} };
const _: () = { fn check() {
 let _: m::ServerId = any::<m::wire::ServerId>();
 match any::<m::ServerId>() { m::ServerId { .. } => { } }
} };
const _: () = { fn check() {
 { fn f(a0: (impl Into<std::sync::Arc<str>>)) -> Option<m::ServerId> { <m::ServerId>::new(a0) } }
 let _: for<'s> fn(&'s m::ServerId) -> &'s str = <m::ServerId>::as_str;
 let _: for<'s> fn(&'s m::ServerId) -> &'s str = <m::ServerId>::short;
 let _: for<'s> fn(&'s m::ServerId) -> &'s str = <m::ServerId>::tag;
} };
const _: () = { fn check() where m::ServerId: Auto + Clone + Debug + Eq + Hash + Ord + PartialEq + PartialOrd + std::fmt::Display {} };
const _: () = { struct Own; impl m::Service for Own {
 fn offer(self: &Own) -> m::ServiceOffer { any() }
 fn call(self: &Own, _: &str, _: &serde_json::Value, _: &m::Context) -> Result<serde_json::Value, m::Failure> { any() }
} fn check() {
 let _: fn(&Own) -> m::ServiceOffer = <Own as m::Service>::offer;
 let _: fn(&Own, &str, &serde_json::Value, &m::Context) -> Result<serde_json::Value, m::Failure> = <Own as m::Service>::call;
 let _: fn(&Own, &str, &m::Json, &m::Context) -> Result<m::Json, m::Failure> = <Own as m::Service>::call_json;
 let _: fn(&Own, &str) -> bool = <Own as m::Service>::is_cheap;
 let _: fn(&Own, &str) -> Option<std::time::Duration> = <Own as m::Service>::cache_time;
 let _: fn(&Own) -> bool = <Own as m::Service>::is_fallback;
 let _: &dyn m::Service = &Own;
} };
const _: () = { struct Own; impl m::service::Service for Own {
 fn offer(self: &Own) -> m::ServiceOffer { any() }
 fn call(self: &Own, _: &str, _: &serde_json::Value, _: &m::Context) -> Result<serde_json::Value, m::Failure> { any() }
} fn check() {
 let _: fn(&Own) -> m::ServiceOffer = <Own as m::service::Service>::offer;
 let _: fn(&Own, &str, &serde_json::Value, &m::Context) -> Result<serde_json::Value, m::Failure> = <Own as m::service::Service>::call;
 let _: fn(&Own, &str, &m::Json, &m::Context) -> Result<m::Json, m::Failure> = <Own as m::service::Service>::call_json;
 let _: fn(&Own, &str) -> bool = <Own as m::service::Service>::is_cheap;
 let _: fn(&Own, &str) -> Option<std::time::Duration> = <Own as m::service::Service>::cache_time;
 let _: fn(&Own) -> bool = <Own as m::service::Service>::is_fallback;
 let _: &dyn m::service::Service = &Own;
} };
const _: () = { fn check() {
 let _: m::ServiceName = any::<m::wire::ServiceName>();
 match any::<m::ServiceName>() { m::ServiceName { .. } => { } }
} };
const _: () = { fn check() {
 { fn f(a0: (impl std::convert::AsRef<str>)) -> Option<m::ServiceName> { <m::ServiceName>::new(a0) } }
 let _: fn() -> m::ServiceName = <m::ServiceName>::run;
 let _: for<'s> fn(&'s m::ServiceName) -> &'s str = <m::ServiceName>::as_str;
} };
const _: () = { fn check() where m::ServiceName: Auto + Clone + Debug + Eq + Hash + Ord + PartialEq + PartialOrd + std::fmt::Display {} };
const _: () = { fn check() {
 let _: m::ServiceOffer = any::<m::wire::ServiceOffer>();
 match any::<m::ServiceOffer>() { m::ServiceOffer { name, methods, idempotent } => { let _: m::ServiceName = name; let _: Vec<m::ServiceName> = methods; let _: Vec<m::ServiceName> = idempotent; } }
} };
const _: () = { fn check() {
 let _: fn(&m::ServiceOffer, &m::ServiceName) -> bool = <m::ServiceOffer>::has;
} };
const _: () = { fn check() where m::ServiceOffer: Auto + Clone + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::Setup>() { m::Setup { config, name, state, fresh, dialects, agreement, loans, stop_grace, services, discovery, tls, security, redis, .. } => { let _: m::core::Config = config; let _: Option<String> = name; let _: m::settings::StatePlace = state; let _: bool = fresh; let _: Vec<(m::Address, m::settings::Dialect)> = dialects; let _: m::core::AgreementConfig = agreement; let _: m::core::LoanConfig = loans; let _: std::time::Duration = stop_grace; let _: m::service::ExecutorConfig = services; let _: Option<u16> = discovery; let _: Option<m::net::Tls> = tls; let _: m::net::Security = security; let _: Option<m::service::Redis> = redis; } }
} };
const _: () = { fn check() where m::Setup: Send + Sync + Unpin {} };
const _: () = { fn check() {
 match any::<m::StartError>() {
  m::StartError::PortTaken(f0) => { let _: m::errors::BindError = f0; }
  m::StartError::Bind(f0) => { let _: m::errors::BindError = f0; }
  m::StartError::Address(f0) => { let _: m::errors::AddressError = f0; }
  m::StartError::Target(f0) => { let _: m::errors::TargetError = f0; }
  m::StartError::State(f0) => { let _: m::errors::StateError = f0; }
  m::StartError::Seal(f0) => { let _: m::errors::SealError = f0; }
  m::StartError::Discovery(f0) => { let _: m::errors::BindError = f0; }
  m::StartError::OpenCommands(f0) => { let _: std::net::SocketAddr = f0; }
  m::StartError::Security(f0) => { let _: &'static str = f0; }
  m::StartError::NoEntropy => { }
  m::StartError::NotJoined(f0) => { let _: String = f0; }
  m::StartError::Run(f0) => { let _: m::errors::RunError = f0; }
  _ => {} }
} };
const _: () = { fn check() where m::StartError: Debug + From<m::errors::AddressError> + From<m::errors::RunError> + From<m::errors::SealError> + From<m::errors::StateError> + From<m::errors::TargetError> + Send + Sync + Unpin + std::error::Error + std::fmt::Display {} };
const _: () = { fn check() {
 let _: m::Stop = any::<m::net::Stop>();
 match any::<m::Stop>() {
  m::Stop::Graceful => { }
  m::Stop::Forced => { }
 }
} };
const _: () = { fn check() where m::Stop: Auto + Clone + Copy + Debug + Eq + PartialEq {} };
const _: () = { fn check() {
 let _: m::Stream = any::<m::wire::Stream>();
 match any::<m::Stream>() {
  m::Stream::Out => { }
  m::Stream::Err => { }
 }
} };
const _: () = { fn check() {
 let _: [m::Stream; 2] = const { <m::Stream>::ALL };
 { const fn f(a0: m::Stream) -> &'static str { <m::Stream>::as_str(a0) } }
 let _: fn(&str) -> Option<m::Stream> = <m::Stream>::parse;
} };
const _: () = { fn check() where m::Stream: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 let _: m::Submit = any::<m::wire::Submit>();
 match any::<m::Submit>() { m::Submit { service, method, params, priority, delay, timeout, attempts, key, wait, output, follow, hops, ignored } => { let _: m::ServiceName = service; let _: m::ServiceName = method; let _: m::Json = params; let _: u8 = priority; let _: std::time::Duration = delay; let _: Option<std::time::Duration> = timeout; let _: Option<u32> = attempts; let _: Option<String> = key; let _: Option<std::time::Duration> = wait; let _: m::settings::Watch = output; let _: bool = follow; let _: u32 = hops; let _: Option<String> = ignored; } }
} };
const _: () = { fn check() {
 let _: fn(&str, &serde_json::Value) -> Result<m::Submit, m::errors::TargetError> = <m::Submit>::to;
} };
const _: () = { fn check() {
 let _: fn(m::ServiceName, m::ServiceName, m::Json) -> m::Submit = <m::Submit>::new;
} };
const _: () = { fn check() where m::Submit: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 let _: m::Token = any::<m::wire::Token>();
 match any::<m::Token>() { m::Token { .. } => { } }
} };
const _: () = { fn check() {
 { fn f(a0: (impl std::convert::AsRef<str>)) -> m::Token { <m::Token>::new(a0) } }
 let _: for<'s> fn(&'s m::Token) -> &'s str = <m::Token>::expose;
} };
const _: () = { fn check() where m::Token: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::TokenRequest>() { m::TokenRequest { role, subject, ttl, methods, .. } => { let _: m::TokenRole = role; let _: Option<String> = subject; let _: std::time::Duration = ttl; let _: Vec<String> = methods; } }
} };
const _: () = { fn check() {
 let _: fn(m::TokenRole) -> m::TokenRequest = <m::TokenRequest>::new;
} };
const _: () = { fn check() where m::TokenRequest: Auto + Clone + Debug {} };
const _: () = { fn check() {
 match any::<m::TokenRole>() {
  m::TokenRole::Admin => { }
  m::TokenRole::Client => { }
  m::TokenRole::Worker => { }
 }
} };
const _: () = { fn check<'de>() {
 fn need<'de>() where m::TokenRole: serde::de::Deserialize<'de> {} need();
} };
const _: () = { fn check() where m::TokenRole: Auto + Clone + Copy + Debug + Eq + PartialEq + serde::ser::Serialize + std::str::FromStr<Err = m::errors::TokenError> {} };
use m::Value as _;
const _: () = { fn check() {
 let _: m::Version = any::<m::wire::shared::Version>();
 match any::<m::Version>() { m::Version { clock, node } => { let _: u64 = clock; let _: m::ServerId = node; } }
} };
const _: () = { fn check() {
 let _: fn(&str) -> Option<m::Version> = <m::Version>::parse;
} };
const _: () = { fn check() where m::Version: Auto + Clone + Debug + Eq + Hash + Ord + PartialEq + PartialOrd + std::fmt::Display {} };
const _: () = { fn check() {
 match any::<m::Worker>() { m::Worker { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn(m::Worker, std::net::SocketAddr) -> m::Worker = <m::Worker>::listen;
 { fn f(a0: m::Worker, a1: (impl Into<String>)) -> m::Worker { <m::Worker>::name(a0, a1) } }
 { fn f(a0: m::Worker, a1: (impl Into<std::path::PathBuf>)) -> m::Worker { <m::Worker>::data_dir(a0, a1) } }
 let _: fn(m::Worker) -> m::Worker = <m::Worker>::ephemeral;
 let _: fn(m::Worker, m::Secret) -> m::Worker = <m::Worker>::secret;
 { fn f(a0: m::Worker, a1: (impl Into<m::SealKey>)) -> m::Worker { <m::Worker>::seal_key(a0, a1) } }
 let _: fn(m::Worker, m::Certificates) -> m::Worker = <m::Worker>::tls;
 let _: fn(m::Worker, m::service::Redis) -> m::Worker = <m::Worker>::redis;
 { fn f(a0: m::Worker, a1: (impl m::Service)) -> m::Worker { <m::Worker>::service(a0, a1) } }
 { fn f(a0: m::Worker, a1: &str, a2: (impl Fn(&serde_json::Value, &m::Context) -> Result<serde_json::Value, m::Failure> + Send + Sync + 'static)) -> m::Worker { <m::Worker>::method(a0, a1, a2) } }
 { fn f(a0: m::Worker, a1: (impl FnMut(&m::Event) + Send + 'static)) -> m::Worker { <m::Worker>::on_event(a0, a1) } }
 { fn f(a0: m::Worker, a1: (impl FnOnce(&mut m::Setup))) -> m::Worker { <m::Worker>::with(a0, a1) } }
 let _: fn(m::Worker) -> Result<m::Running, m::StartError> = <m::Worker>::start;
 let _: fn(m::Worker) -> Result<m::Stop, m::StartError> = <m::Worker>::run;
} };
const _: () = { fn check() {
 let _: fn() -> m::Worker = <m::Worker>::new;
 { fn f(a0: m::Worker, a1: (impl std::fmt::Display)) -> m::Worker { <m::Worker>::master(a0, a1) } }
 let _: fn(m::Worker, u32) -> m::Worker = <m::Worker>::slots;
 let _: fn(m::Worker, m::Token) -> m::Worker = <m::Worker>::token;
} };
const _: () = { fn check() where m::Worker: Default + Send + Unpin {} };
use m::cli as _;
use m::cli::exit as _;
const _: u8 = m::cli::exit::FAILURE;
const _: u8 = m::cli::exit::INTERRUPTED;
const _: u8 = m::cli::exit::NOT_OBTAINED;
const _: u8 = m::cli::exit::OK;
const _: u8 = m::cli::exit::PORT_TAKEN;
const _: u8 = m::cli::exit::STATE_IN_USE;
const _: u8 = m::cli::exit::STATE_UNUSABLE;
const _: [(u8, &str); 9] = m::cli::exit::TABLE;
const _: u8 = m::cli::exit::UNFINISHED;
const _: u8 = m::cli::exit::USAGE;
use m::cli::launcher as _;
const _: () = { fn check() {
 let _: fn() -> std::process::ExitCode = m::cli::launcher::main;
} };
const _: () = { fn check() {
 let _: fn() -> std::process::ExitCode = m::cli::main;
} };
use m::core as _;
const _: () = { fn check() {
 let _: m::core::AgreementConfig = any::<m::settings::AgreementConfig>();
 match any::<m::core::AgreementConfig>() { m::core::AgreementConfig { expect, heartbeat, election } => { let _: Option<u32> = expect; let _: std::time::Duration = heartbeat; let _: std::time::Duration = election; } }
} };
const _: () = { fn check() {
 let _: fn(&m::core::AgreementConfig) -> Result<(), m::core::ConfigError> = <m::core::AgreementConfig>::check;
} };
const _: () = { fn check() where m::core::AgreementConfig: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::core::Command>() {
  m::core::Command::Stop => { }
 }
} };
const _: () = { fn check() where m::core::Command: Auto + Clone + Copy + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 let _: m::core::Config = any::<m::settings::Config>();
 match any::<m::core::Config>() { m::core::Config { interval, timeout, peers, hints, bind, advertise, role, group, forget, load, queue, tell_ends, worker, commands_for_anybody, forget_owner, supervisor } => { let _: std::time::Duration = interval; let _: std::time::Duration = timeout; let _: Vec<m::Address> = peers; let _: std::collections::BTreeMap<m::Address, m::core::PeerHint> = hints; let _: std::net::SocketAddr = bind; let _: Option<m::Address> = advertise; let _: m::settings::Role = role; let _: String = group; let _: std::time::Duration = forget; let _: m::core::LoadConfig = load; let _: m::core::QueueConfig = queue; let _: bool = tell_ends; let _: Option<m::core::WorkerConfig> = worker; let _: bool = commands_for_anybody; let _: std::time::Duration = forget_owner; let _: Option<m::Address> = supervisor; } }
} };
const _: () = { fn check() {
 let _: fn(&m::core::Config) -> Result<(), m::core::ConfigError> = <m::core::Config>::check;
} };
const _: () = { fn check() where m::core::Config: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 let _: m::core::ConfigError = any::<m::errors::ConfigError>();
 match any::<m::core::ConfigError>() {
  m::core::ConfigError::Range { setting, value, expected } => { let _: &'static str = setting; let _: String = value; let _: String = expected; }
 }
} };
const _: () = { fn check() where m::core::ConfigError: Auto + Clone + Debug + Eq + PartialEq + std::error::Error + std::fmt::Display {} };
const _: () = { fn check() where m::errors::RunError: From<m::core::ConfigError> {} };
const _: () = { fn check() {
 match any::<m::core::FarmView>() { m::core::FarmView { local, lent, borrowed, workers } => { let _: u64 = local; let _: u64 = lent; let _: u64 = borrowed; let _: Vec<m::wire::WorkerView> = workers; } }
} };
const _: () = { fn check() where m::core::FarmView: Auto + Clone + Debug + Default + Eq + PartialEq {} };
const _: () = { fn check() {
 match any::<m::core::GroupStanding>() { m::core::GroupStanding { role, term } => { let _: m::wire::GroupRole = role; let _: u64 = term; } }
} };
const _: () = { fn check() where m::core::GroupStanding: Auto + Clone + Copy + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::core::GroupWrite>() {
  m::core::GroupWrite::Belong { state_id, membership } => { let _: m::wire::GroupId = state_id; let _: Option<m::core::Membership> = membership; }
  m::core::GroupWrite::Begin(f0) => { let _: Box<m::core::StoredGroup> = f0; }
  m::core::GroupWrite::Vote { term, vote, commit } => { let _: u64 = term; let _: Option<m::wire::RaftId> = vote; let _: u64 = commit; }
  m::core::GroupWrite::Append(f0) => { let _: Vec<m::wire::LedgerEntry> = f0; }
  m::core::GroupWrite::Snapshot { head, text } => { let _: m::wire::SnapshotHead = head; let _: String = text; }
 }
} };
const _: () = { fn check() where m::core::GroupWrite: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::core::HeldLease>() { m::core::HeldLease { .. } => { } }
} };
const _: () = { fn check() {
 { const fn f(a0: m::time::Time, a1: std::time::Duration) -> m::core::HeldLease { <m::core::HeldLease>::new(a0, a1) } }
 let _: fn(&mut m::core::HeldLease, m::time::Time, std::time::Duration, m::time::Time) = <m::core::HeldLease>::renewed;
 let _: fn(&m::core::HeldLease) -> m::time::Time = <m::core::HeldLease>::renew_at;
 let _: fn(&m::core::HeldLease) -> m::time::Time = <m::core::HeldLease>::stop_at;
 let _: fn(&m::core::HeldLease) -> m::time::Time = <m::core::HeldLease>::ends_at;
 let _: fn(&m::core::HeldLease, m::time::Time) -> bool = <m::core::HeldLease>::is_lapsed;
} };
const _: () = { fn check() where m::core::HeldLease: Auto + Clone + Copy + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::core::Identity>() { m::core::Identity { server_id, name } => { let _: m::ServerId = server_id; let _: String = name; } }
} };
const _: () = { fn check() where m::core::Identity: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::core::Input>() {
  m::core::Input::LinkOpened { link, local, remote } => { let _: m::core::LinkId = link; let _: std::net::SocketAddr = local; let _: std::net::SocketAddr = remote; }
  m::core::Input::LinkRefused { link, reason } => { let _: m::core::LinkId = link; let _: String = reason; }
  m::core::Input::LinkClosed { link, reason } => { let _: m::core::LinkId = link; let _: String = reason; }
  m::core::Input::Message { link, message } => { let _: m::core::LinkId = link; let _: m::wire::Message = message; }
  m::core::Input::Request { link, turn, message } => { let _: m::core::LinkId = link; let _: m::wire::Turn = turn; let _: m::wire::Message = message; }
  m::core::Input::Stray { link, line, wrong } => { let _: m::core::LinkId = link; let _: String = line; let _: Option<&'static str> = wrong; }
  m::core::Input::Ignored { link, turn, why, line, refusal } => { let _: m::core::LinkId = link; let _: Option<m::wire::Turn> = turn; let _: &'static str = why; let _: String = line; let _: Option<Box<m::wire::Message>> = refusal; }
  m::core::Input::HeartbeatsAnswered { count } => { let _: u64 = count; }
  m::core::Input::Datagram { from, datagram } => { let _: std::net::SocketAddr = from; let _: m::wire::Datagram = datagram; }
  m::core::Input::Written { through } => { let _: m::core::Ticket = through; }
  m::core::Input::WriteFailed { from, through, reason } => { let _: m::core::Ticket = from; let _: m::core::Ticket = through; let _: String = reason; }
  m::core::Input::GroupWritten { through } => { let _: m::core::LogTicket = through; }
  m::core::Input::GroupTrouble { reason } => { let _: Option<String> = reason; }
  m::core::Input::Finished { run, outcome } => { let _: m::core::RunId = run; let _: m::core::Outcome = outcome; }
  m::core::Input::Printed { run, stream, data, at } => { let _: m::core::RunId = run; let _: m::Stream = stream; let _: Vec<u8> = data; let _: Option<u64> = at; }
  m::core::Input::Reader { link, slow } => { let _: m::core::LinkId = link; let _: bool = slow; }
  m::core::Input::Offers(f0) => { let _: Vec<m::ServiceOffer> = f0; }
  m::core::Input::LoadSample(f0) => { let _: m::core::LoadSample = f0; }
  m::core::Input::Reported(f0) => { let _: Result<(), String> = f0; }
  m::core::Input::Command(f0) => { let _: m::core::Command = f0; }
  m::core::Input::Tick => { }
 }
} };
const _: () = { fn check() where m::core::Input: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::core::JobEnd>() { m::core::JobEnd { status, attempt, worker, result, reason } => { let _: m::JobStatus = status; let _: u32 = attempt; let _: Option<Box<str>> = worker; let _: Option<m::Json> = result; let _: Option<Box<str>> = reason; } }
} };
const _: () = { fn check() where m::core::JobEnd: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::core::JobNumber>() { m::core::JobNumber(f0) => { let _: u64 = f0; } }
} };
const _: () = { fn check() {
 { const fn f(a0: u32) -> m::core::JobNumber { <m::core::JobNumber>::first(a0) } }
 { const fn f(a0: u32, a1: u64) -> Option<m::core::JobNumber> { <m::core::JobNumber>::new(a0, a1) } }
 { const fn f(a0: m::core::JobNumber) -> u32 { <m::core::JobNumber>::boot(a0) } }
 { const fn f(a0: m::core::JobNumber) -> u64 { <m::core::JobNumber>::count(a0) } }
} };
const _: () = { fn check() where m::core::JobNumber: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::core::JobSpec>() { m::core::JobSpec { service, method, params, priority, delay, timeout, attempts, key } => { let _: m::ServiceName = service; let _: m::ServiceName = method; let _: m::Json = params; let _: u8 = priority; let _: std::time::Duration = delay; let _: std::time::Duration = timeout; let _: u32 = attempts; let _: Option<Box<str>> = key; } }
} };
const _: () = { fn check() where m::core::JobSpec: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::core::JobWrite>() {
  m::core::JobWrite::Put { number, spec } => { let _: m::core::JobNumber = number; let _: m::core::JobSpec = spec; }
  m::core::JobWrite::State { number, state } => { let _: m::core::JobNumber = number; let _: m::core::StoredState = state; }
  m::core::JobWrite::Remove { number } => { let _: m::core::JobNumber = number; }
 }
} };
const _: () = { fn check() {
 { const fn f(a0: &m::core::JobWrite) -> m::core::JobNumber { <m::core::JobWrite>::number(a0) } }
} };
const _: () = { fn check() where m::core::JobWrite: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 let _: m::core::Lend = any::<m::settings::Lend>();
 match any::<m::core::Lend>() {
  m::core::Lend::Everyone => { }
  m::core::Lend::Group => { }
  m::core::Lend::Nobody => { }
 }
} };
const _: () = { fn check() {
 let _: [m::core::Lend; 3] = const { <m::core::Lend>::ALL };
 { const fn f(a0: m::core::Lend) -> &'static str { <m::core::Lend>::as_str(a0) } }
 let _: fn(&str) -> Option<m::core::Lend> = <m::core::Lend>::parse;
} };
const _: () = { fn check() where m::core::Lend: Auto + Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::core::LinkId>() { m::core::LinkId(f0) => { let _: u64 = f0; } }
} };
const _: () = { fn check() {
 { const fn f(a0: m::core::LinkId) -> bool { <m::core::LinkId>::is_outbound(a0) } }
} };
const _: () = { fn check() where m::core::LinkId: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 let _: m::core::LoadConfig = any::<m::settings::LoadConfig>();
 match any::<m::core::LoadConfig>() { m::core::LoadConfig { capacity, release, hold, cpu_threshold } => { let _: u64 = capacity; let _: u64 = release; let _: std::time::Duration = hold; let _: m::settings::Permille = cpu_threshold; } }
} };
const _: () = { fn check() {
 let _: fn(&m::core::LoadConfig) -> Result<(), m::core::ConfigError> = <m::core::LoadConfig>::check;
} };
const _: () = { fn check() where m::core::LoadConfig: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::core::LoadSample>() { m::core::LoadSample { cpu, memory } => { let _: m::settings::Permille = cpu; let _: m::settings::Permille = memory; } }
} };
const _: () = { fn check() where m::core::LoadSample: Auto + Clone + Copy + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 let _: m::core::LoanConfig = any::<m::settings::LoanConfig>();
 match any::<m::core::LoanConfig>() { m::core::LoanConfig { lend, keep, cap, cooldown, lease, grace, match_timeout, answer } => { let _: m::core::Lend = lend; let _: u32 = keep; let _: Option<u32> = cap; let _: std::time::Duration = cooldown; let _: std::time::Duration = lease; let _: std::time::Duration = grace; let _: std::time::Duration = match_timeout; let _: std::time::Duration = answer; } }
} };
const _: () = { fn check() {
 let _: fn(&m::core::LoanConfig) -> Result<(), m::core::ConfigError> = <m::core::LoanConfig>::check;
} };
const _: () = { fn check() where m::core::LoanConfig: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::core::LogLevel>() {
  m::core::LogLevel::Warn => { }
  m::core::LogLevel::Info => { }
  m::core::LogLevel::Debug => { }
 }
} };
const _: () = { fn check() where m::core::LogLevel: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::core::LogTicket>() { m::core::LogTicket(f0) => { let _: u64 = f0; } }
} };
const _: () = { fn check() where m::core::LogTicket: Auto + Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::core::Membership>() { m::core::Membership { group_id, raft_id, key } => { let _: m::wire::GroupId = group_id; let _: m::wire::RaftId = raft_id; let _: String = key; } }
} };
const _: () = { fn check() where m::core::Membership: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::core::Node>() { m::core::Node { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn(&m::core::Node, m::time::Time) -> Option<m::core::FarmView> = <m::core::Node>::farm_view;
} };
const _: () = { fn check() {
 let _: fn(&mut m::core::Node, m::core::AgreementConfig, m::core::StoredGroup, [u8; 32], u64, m::time::Time) -> Result<(), String> = <m::core::Node>::agree;
 let _: fn(&mut m::core::Node, std::time::Duration, m::time::Time) = <m::core::Node>::wall_clock;
 let _: fn(&m::core::Node) -> Option<m::core::GroupStanding> = <m::core::Node>::group_standing;
 let _: fn(&m::core::Node, m::time::Time) -> Option<String> = <m::core::Node>::group_summary;
} };
const _: () = { fn check() {
 let _: fn(&mut m::core::Node, m::core::LoanConfig, u32, u64, m::time::Time) -> Result<(), String> = <m::core::Node>::lend;
} };
const _: () = { fn check() {
 let _: fn(&m::core::Node, m::time::Time) -> Vec<m::NodeEntry> = <m::core::Node>::registry;
} };
const _: () = { fn check() {
 let _: fn(&m::core::Node) -> Option<m::time::Time> = <m::core::Node>::deadline;
} };
const _: () = { fn check() {
 let _: fn(m::core::Config, m::core::Identity, u64, m::time::Time) -> Result<m::core::Node, m::core::ConfigError> = <m::core::Node>::new;
 let _: fn(m::core::Config, m::core::Identity, u32, Vec<m::core::StoredJob>, u64, m::time::Time) -> Result<m::core::Node, m::core::ConfigError> = <m::core::Node>::restored;
 let _: fn(&mut m::core::Node, m::core::Input, m::time::Time) = <m::core::Node>::handle;
 let _: fn(&mut m::core::Node, m::core::Input, m::time::Time) = <m::core::Node>::handle_one_of_many;
 let _: fn(&mut m::core::Node, m::time::Time) = <m::core::Node>::settle;
 let _: fn(&mut m::core::Node) -> Option<m::core::Output> = <m::core::Node>::poll_output;
 let _: fn(&m::core::Node) -> m::wire::LoadAnswer = <m::core::Node>::load;
 let _: for<'s> fn(&'s m::core::Node) -> &'s m::core::Identity = <m::core::Node>::identity;
 let _: for<'s> fn(&'s m::core::Node) -> &'s m::core::Config = <m::core::Node>::config;
 let _: fn(&m::core::Node) = <m::core::Node>::check_invariants;
} };
const _: () = { fn check() where m::core::Node: Auto + Debug {} };
const _: () = { fn check() {
 match any::<m::core::Outcome>() {
  m::core::Outcome::Ok(f0) => { let _: m::Json = f0; }
  m::core::Outcome::Failed { detail, result, retry } => { let _: String = detail; let _: Option<m::Json> = result; let _: bool = retry; }
 }
} };
const _: () = { fn check() where m::core::Outcome: Auto + Clone + Debug + Eq + From<m::Failure> + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::core::Output>() {
  m::core::Output::Open { link, address, within } => { let _: m::core::LinkId = link; let _: m::Address = address; let _: std::time::Duration = within; }
  m::core::Output::Send { link, message } => { let _: m::core::LinkId = link; let _: m::wire::Message = message; }
  m::core::Output::Close { link } => { let _: m::core::LinkId = link; }
  m::core::Output::Answer { link, turn, message } => { let _: m::core::LinkId = link; let _: m::wire::Turn = turn; let _: Option<m::wire::Message> = message; }
  m::core::Output::Postpone { link, turn } => { let _: m::core::LinkId = link; let _: m::wire::Turn = turn; }
  m::core::Output::Write { ticket, write } => { let _: m::core::Ticket = ticket; let _: Box<m::core::JobWrite> = write; }
  m::core::Output::WriteGroup { ticket, write } => { let _: m::core::LogTicket = ticket; let _: m::core::GroupWrite = write; }
  m::core::Output::Start(f0) => { let _: Box<m::core::Run> = f0; }
  m::core::Output::StopRun { run } => { let _: m::core::RunId = run; }
  m::core::Output::Taken { run, through } => { let _: m::core::RunId = run; let _: u64 = through; }
  m::core::Output::Datagram { to, datagram } => { let _: Option<std::net::SocketAddr> = to; let _: m::wire::Datagram = datagram; }
  m::core::Output::Report(f0) => { let _: Box<m::wire::MasterReport> = f0; }
  m::core::Output::Event(f0) => { let _: m::Event = f0; }
  m::core::Output::Log { level, text } => { let _: m::core::LogLevel = level; let _: String = text; }
  m::core::Output::Stopped => { }
 }
} };
const _: () = { fn check() where m::core::Output: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 let _: m::core::PeerHint = any::<m::settings::PeerHint>();
 match any::<m::core::PeerHint>() { m::core::PeerHint { older, workers } => { let _: bool = older; let _: Option<u16> = workers; } }
} };
const _: () = { fn check() where m::core::PeerHint: Auto + Clone + Copy + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 let _: m::core::QueueConfig = any::<m::settings::QueueConfig>();
 match any::<m::core::QueueConfig>() { m::core::QueueConfig { durability, max_jobs, max_bytes, attempts, job_timeout, retry_pause, keep_results, keep_for } => { let _: m::settings::Durability = durability; let _: u64 = max_jobs; let _: u64 = max_bytes; let _: u32 = attempts; let _: std::time::Duration = job_timeout; let _: std::time::Duration = retry_pause; let _: u64 = keep_results; let _: std::time::Duration = keep_for; } }
} };
const _: () = { fn check() {
 let _: fn(&m::core::QueueConfig) -> Result<(), m::core::ConfigError> = <m::core::QueueConfig>::check;
} };
const _: () = { fn check() where m::core::QueueConfig: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::core::Run>() { m::core::Run { run, service, method, params, timeout, attempt, output } => { let _: m::core::RunId = run; let _: m::ServiceName = service; let _: m::ServiceName = method; let _: m::Json = params; let _: std::time::Duration = timeout; let _: Option<m::wire::Attempt> = attempt; let _: m::settings::Watch = output; } }
} };
const _: () = { fn check() where m::core::Run: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::core::RunId>() { m::core::RunId(f0) => { let _: u64 = f0; } }
} };
const _: () = { fn check() where m::core::RunId: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::core::StoredGroup>() { m::core::StoredGroup { state_id, membership, term, vote, commit, snapshot, entries } => { let _: m::wire::GroupId = state_id; let _: Option<m::core::Membership> = membership; let _: u64 = term; let _: Option<m::wire::RaftId> = vote; let _: u64 = commit; let _: Option<(m::wire::SnapshotHead, String)> = snapshot; let _: Vec<m::wire::LedgerEntry> = entries; } }
} };
const _: () = { fn check() {
 let _: fn(m::wire::GroupId) -> m::core::StoredGroup = <m::core::StoredGroup>::fresh;
 let _: fn(&m::core::StoredGroup) -> u64 = <m::core::StoredGroup>::last;
 let _: fn(&m::core::StoredGroup) -> u64 = <m::core::StoredGroup>::snapshot_index;
 let _: fn(&mut m::core::StoredGroup, m::core::GroupWrite) -> Result<(), &'static str> = <m::core::StoredGroup>::apply;
} };
const _: () = { fn check() where m::core::StoredGroup: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::core::StoredJob>() { m::core::StoredJob { number, spec, state, age, state_age } => { let _: m::core::JobNumber = number; let _: m::core::JobSpec = spec; let _: m::core::StoredState = state; let _: std::time::Duration = age; let _: std::time::Duration = state_age; } }
} };
const _: () = { fn check() where m::core::StoredJob: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::core::StoredState>() {
  m::core::StoredState::Open { attempt, spared } => { let _: u32 = attempt; let _: u8 = spared; }
  m::core::StoredState::Begun { attempt, spared, worker } => { let _: u32 = attempt; let _: u8 = spared; let _: Box<str> = worker; }
  m::core::StoredState::Ended(f0) => { let _: Box<m::core::JobEnd> = f0; }
 }
} };
const _: () = { fn check() where m::core::StoredState: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::core::Ticket>() { m::core::Ticket(f0) => { let _: u64 = f0; } }
} };
const _: () = { fn check() where m::core::Ticket: Auto + Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 let _: m::core::WorkerConfig = any::<m::settings::WorkerConfig>();
 match any::<m::core::WorkerConfig>() { m::core::WorkerConfig { masters, slots, grace } => { let _: Vec<m::Address> = masters; let _: u32 = slots; let _: std::time::Duration = grace; } }
} };
const _: () = { fn check() {
 let _: fn(&m::core::WorkerConfig) -> Result<(), m::core::ConfigError> = <m::core::WorkerConfig>::check;
} };
const _: () = { fn check() where m::core::WorkerConfig: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
use m::errors as _;
const _: () = { fn check() {
 let _: m::errors::AddressError = any::<m::wire::AddressError>();
 match any::<m::errors::AddressError>() {
  m::errors::AddressError::NoPort(f0) => { let _: String = f0; }
  m::errors::AddressError::BadPort(f0) => { let _: String = f0; }
  m::errors::AddressError::BadHost(f0) => { let _: String = f0; }
 }
} };
const _: () = { fn check() where m::errors::AddressError: Auto + Clone + Debug + Eq + PartialEq + std::error::Error + std::fmt::Display {} };
const _: () = { fn check() where m::Error: From<m::errors::AddressError> {} };
const _: () = { fn check() where m::StartError: From<m::errors::AddressError> {} };
const _: () = { fn check() {
 let _: m::errors::BindError = any::<m::net::BindError>();
 match any::<m::errors::BindError>() {
  m::errors::BindError::Taken(f0) => { let _: std::net::SocketAddr = f0; }
  m::errors::BindError::Other(f0, f1) => { let _: std::net::SocketAddr = f0; let _: std::io::Error = f1; }
 }
} };
const _: () = { fn check() where m::errors::BindError: Debug + Send + Sync + Unpin + std::error::Error + std::fmt::Display {} };
const _: () = { fn check() {
 let _: m::errors::CertificateError = any::<m::net::CertificateError>();
 match any::<m::errors::CertificateError>() { m::errors::CertificateError { .. } => { } }
} };
const _: () = { fn check() where m::errors::CertificateError: Auto + Clone + Debug + Eq + PartialEq + std::error::Error + std::fmt::Display {} };
const _: () = { fn check() {
 match any::<m::errors::ConnectionError>() {
  m::errors::ConnectionError::UnknownHost(f0, f1) => { let _: m::Address = f0; let _: std::io::Error = f1; }
  m::errors::ConnectionError::NobodyListens(f0) => { let _: m::Address = f0; }
  m::errors::ConnectionError::NoConnection(f0, f1) => { let _: m::Address = f0; let _: std::time::Duration = f1; }
  m::errors::ConnectionError::Connect(f0, f1) => { let _: m::Address = f0; let _: std::io::Error = f1; }
  m::errors::ConnectionError::NoAnswer(f0, f1) => { let _: m::Address = f0; let _: std::time::Duration = f1; }
  m::errors::ConnectionError::Closed(f0) => { let _: m::Address = f0; }
  m::errors::ConnectionError::TooLong(f0) => { let _: m::Address = f0; }
  m::errors::ConnectionError::NotText(f0) => { let _: m::Address = f0; }
  m::errors::ConnectionError::Broken(f0, f1) => { let _: m::Address = f0; let _: std::io::Error = f1; }
  m::errors::ConnectionError::Tls(f0, f1) => { let _: m::Address = f0; let _: std::io::Error = f1; }
  m::errors::ConnectionError::Login(f0, f1) => { let _: m::Address = f0; let _: Box<m::errors::ErrorAnswer> = f1; }
  _ => {} }
} };
const _: () = { fn check() where m::errors::ConnectionError: Debug + Send + Sync + Unpin + std::error::Error + std::fmt::Display {} };
const _: () = { fn check() where m::Error: From<m::errors::ConnectionError> {} };
const _: () = { fn check() {
 let _: m::errors::ErrorAnswer = any::<m::wire::ErrorAnswer>();
 match any::<m::errors::ErrorAnswer>() { m::errors::ErrorAnswer { task, code, detail, retry } => { let _: String = task; let _: m::errors::ErrorCode = code; let _: String = detail; let _: bool = retry; } }
} };
const _: () = { fn check() {
 { fn f(a0: (impl Into<String>), a1: m::errors::ErrorCode, a2: (impl Into<String>)) -> m::errors::ErrorAnswer { <m::errors::ErrorAnswer>::new(a0, a1, a2) } }
} };
const _: () = { fn check() where m::errors::ErrorAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 let _: m::errors::ErrorCode = any::<m::wire::ErrorCode>();
 match any::<m::errors::ErrorCode>() {
  m::errors::ErrorCode::BadJson => { }
  m::errors::ErrorCode::NotAnObject => { }
  m::errors::ErrorCode::MissingField => { }
  m::errors::ErrorCode::BadField => { }
  m::errors::ErrorCode::UnknownTask => { }
  m::errors::ErrorCode::LineTooLong => { }
  m::errors::ErrorCode::LineTooSlow => { }
  m::errors::ErrorCode::NotFound => { }
  m::errors::ErrorCode::NotNative => { }
  m::errors::ErrorCode::Busy => { }
  m::errors::ErrorCode::Stopping => { }
  m::errors::ErrorCode::QueueFull => { }
  m::errors::ErrorCode::StoreFailed => { }
  m::errors::ErrorCode::StoreSlow => { }
  m::errors::ErrorCode::NoService => { }
  m::errors::ErrorCode::TimedOut => { }
  m::errors::ErrorCode::Failed => { }
  m::errors::ErrorCode::Lost => { }
  m::errors::ErrorCode::WrongState => { }
  m::errors::ErrorCode::NotAMaster => { }
  m::errors::ErrorCode::NoQuorum => { }
  m::errors::ErrorCode::NoLeader => { }
  m::errors::ErrorCode::NoGroup => { }
  m::errors::ErrorCode::Held => { }
  m::errors::ErrorCode::NotAMember => { }
  m::errors::ErrorCode::Over => { }
  m::errors::ErrorCode::Claimed => { }
  m::errors::ErrorCode::Unauthorized => { }
  m::errors::ErrorCode::Forbidden => { }
  m::errors::ErrorCode::Other(f0) => { let _: String = f0; }
 }
} };
const _: () = { fn check() {
 let _: for<'s> fn(&'s m::errors::ErrorCode) -> &'s str = <m::errors::ErrorCode>::as_str;
 let _: fn(&str) -> m::errors::ErrorCode = <m::errors::ErrorCode>::parse;
 let _: fn(&m::errors::ErrorCode) -> bool = <m::errors::ErrorCode>::retry;
} };
const _: () = { fn check() where m::errors::ErrorCode: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 let _: m::errors::RunError = any::<m::net::RunError>();
 match any::<m::errors::RunError>() {
  m::errors::RunError::Config(f0) => { let _: m::core::ConfigError = f0; }
  m::errors::RunError::Group(f0) => { let _: String = f0; }
  m::errors::RunError::Io(f0) => { let _: std::io::Error = f0; }
 }
} };
const _: () = { fn check() where m::errors::RunError: Debug + From<m::core::ConfigError> + From<std::io::Error> + Send + Sync + Unpin + std::error::Error + std::fmt::Display {} };
const _: () = { fn check() where m::StartError: From<m::errors::RunError> {} };
const _: () = { fn check() {
 let _: m::errors::SealError = any::<m::store::SealError>();
 match any::<m::errors::SealError>() {
  m::errors::SealError::NoKey { file, needed } => { let _: std::path::PathBuf = file; let _: String = needed; }
  m::errors::SealError::WrongKey { file, needed, given } => { let _: std::path::PathBuf = file; let _: String = needed; let _: String = given; }
  m::errors::SealError::Conversion { dir, error } => { let _: std::path::PathBuf = dir; let _: std::io::Error = error; }
  m::errors::SealError::State(f0) => { let _: m::errors::StateError = f0; }
  _ => {} }
} };
const _: () = { fn check() where m::errors::SealError: Debug + From<m::errors::StateError> + Send + Sync + Unpin + std::error::Error + std::fmt::Display {} };
const _: () = { fn check() where m::StartError: From<m::errors::SealError> {} };
const _: () = { fn check() {
 match any::<m::errors::SecretError>() {
  m::errors::SecretError::File(f0, f1) => { let _: std::path::PathBuf = f0; let _: std::io::Error = f1; }
  m::errors::SecretError::TooShort(f0) => { let _: usize = f0; }
  m::errors::SecretError::TooLong => { }
  _ => {} }
} };
const _: () = { fn check() where m::errors::SecretError: Debug + Send + Sync + Unpin + std::error::Error + std::fmt::Display {} };
const _: () = { fn check() {
 let _: m::errors::StateError = any::<m::store::StateError>();
 match any::<m::errors::StateError>() {
  m::errors::StateError::InUse { dir, pid } => { let _: std::path::PathBuf = dir; let _: Option<u32> = pid; }
  m::errors::StateError::InUseElsewhere { dir, machine } => { let _: std::path::PathBuf = dir; let _: Option<String> = machine; }
  m::errors::StateError::Several { dirs } => { let _: Vec<std::path::PathBuf> = dirs; }
  m::errors::StateError::Damaged { file, what } => { let _: std::path::PathBuf = file; let _: String = what; }
  m::errors::StateError::Io { action, path, error } => { let _: &'static str = action; let _: std::path::PathBuf = path; let _: std::io::Error = error; }
  m::errors::StateError::NoHome { missing } => { let _: &'static str = missing; }
 }
} };
const _: () = { fn check() where m::errors::StateError: Debug + Send + Sync + Unpin + std::error::Error + std::fmt::Display {} };
const _: () = { fn check() where m::StartError: From<m::errors::StateError> {} };
const _: () = { fn check() where m::errors::SealError: From<m::errors::StateError> {} };
const _: () = { fn check() {
 match any::<m::errors::TargetError>() { m::errors::TargetError { .. } => { } }
} };
const _: () = { fn check() where m::errors::TargetError: Auto + Clone + Debug + Eq + PartialEq + std::error::Error + std::fmt::Display {} };
const _: () = { fn check() where m::Error: From<m::errors::TargetError> {} };
const _: () = { fn check() where m::StartError: From<m::errors::TargetError> {} };
const _: () = { fn check() {
 let _: m::errors::TlsError = any::<m::net::TlsError>();
 match any::<m::errors::TlsError>() {
  m::errors::TlsError::File { path, what } => { let _: std::path::PathBuf = path; let _: String = what; }
  m::errors::TlsError::NoRoots { what } => { let _: String = what; }
  m::errors::TlsError::Unusable(f0) => { let _: String = f0; }
 }
} };
const _: () = { fn check() where m::errors::TlsError: Auto + Debug + std::error::Error + std::fmt::Display {} };
const _: () = { fn check() {
 match any::<m::errors::TokenError>() { m::errors::TokenError { .. } => { } }
} };
const _: () = { fn check() where m::errors::TokenError: Auto + Clone + Debug + Eq + PartialEq + std::error::Error + std::fmt::Display {} };
use m::http as _;
use m::http::framing as _;
const _: () = { fn check() {
 match any::<m::http::framing::BodyCopier>() { m::http::framing::BodyCopier { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn(Option<m::http::framing::Length>, bool) -> m::http::framing::BodyCopier = <m::http::framing::BodyCopier>::new;
 let _: fn(&m::http::framing::BodyCopier) -> bool = <m::http::framing::BodyCopier>::is_done;
 { fn f(a0: &mut m::http::framing::BodyCopier, a1: &mut &[u8], a2: &mut Vec<u8>, a3: (impl Fn(&[u8]) -> bool)) -> Result<(), m::http::framing::Violation> { <m::http::framing::BodyCopier>::copy(a0, a1, a2, a3) } }
 let _: fn(&mut m::http::framing::BodyCopier, &mut Vec<u8>) -> bool = <m::http::framing::BodyCopier>::end;
} };
const _: () = { fn check() where m::http::framing::BodyCopier: Auto + Debug {} };
const _: () = { fn check() {
 match any::<m::http::framing::BodyDecoder>() { m::http::framing::BodyDecoder { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn(m::http::framing::Length) -> m::http::framing::BodyDecoder = <m::http::framing::BodyDecoder>::new;
 let _: fn(&m::http::framing::BodyDecoder) -> bool = <m::http::framing::BodyDecoder>::is_done;
 { fn f<'b>(a0: &mut m::http::framing::BodyDecoder, a1: &mut &'b [u8]) -> Result<Option<&'b [u8]>, m::http::framing::Violation> { <m::http::framing::BodyDecoder>::next(a0, a1) } }
} };
const _: () = { fn check() where m::http::framing::BodyDecoder: Auto + Clone + Debug {} };
const _: () = { fn check<'b>() {
 let _: [std::mem::MaybeUninit<httparse::Header<'b>>; 100] = any::<m::http::framing::FieldSpace<'b>>();
} };
const _: () = { fn check<'a>() {
 match any::<m::http::framing::Head<'a>>() { m::http::framing::Head { method, path, query, host, is_http_10, fields, bytes, length, keep_alive, expects_continue, .. } => { let _: &'a str = method; let _: &'a str = path; let _: &'a str = query; let _: &'a str = host; let _: bool = is_http_10; let _: &'a [httparse::Header<'a>] = fields; let _: usize = bytes; let _: m::http::framing::Length = length; let _: bool = keep_alive; let _: bool = expects_continue; } }
} };
const _: () = { fn check<'a>() {
 { fn f<'a, 'b>(a0: &'b [u8], a1: &'a mut m::http::framing::FieldSpace<'b>) -> Result<Option<m::http::framing::Head<'a>>, m::http::framing::Violation> where 'b: 'a { <m::http::framing::Head<'a>>::parse(a0, a1) } }
 let _: fn(&m::http::framing::Head<'a>, &str) -> Option<&'a str> = <m::http::framing::Head<'a>>::field;
 { fn f<'a>(a0: &m::http::framing::Head<'a>, a1: &str) -> (impl Iterator<Item = &'a str>) { <m::http::framing::Head<'a>>::list(a0, a1) } }
 let _: fn(&m::http::framing::Head<'a>) -> &'a str = <m::http::framing::Head<'a>>::host_name;
} };
const _: () = { fn check<'a>() {
 fn need<'a>() where m::http::framing::Head<'a>: Send {} need();
} };
const _: () = { fn check<'a>() {
 fn need<'a>() where m::http::framing::Head<'a>: Sync {} need();
} };
const _: () = { fn check<'a>() {
 fn need<'a>() where m::http::framing::Head<'a>: Unpin {} need();
} };
const _: () = { fn check<'a>() {
 fn need<'a>() where m::http::framing::Head<'a>: std::panic::UnwindSafe {} need();
} };
const _: () = { fn check<'a>() {
 fn need<'a>() where m::http::framing::Head<'a>: std::panic::RefUnwindSafe {} need();
} };
const _: () = { fn check<'a>() {
 fn need<'a>() where m::http::framing::Head<'a>: Debug {} need();
} };
const _: () = { fn check() {
 match any::<m::http::framing::Length>() {
  m::http::framing::Length::Fixed(f0) => { let _: u64 = f0; }
  m::http::framing::Length::Chunked => { }
 }
} };
const _: () = { fn check() where m::http::framing::Length: Auto + Clone + Copy + Debug + Eq + PartialEq {} };
const _: usize = m::http::framing::MAX_BODY_BYTES;
const _: usize = m::http::framing::MAX_FIELDS;
const _: usize = m::http::framing::MAX_HEAD_BYTES;
const _: () = { fn check() {
 match any::<m::http::framing::Reader>() { m::http::framing::Reader { .. } => { } }
} };
const _: () = { fn check() {
 { fn f<T>(a0: &mut m::http::framing::Reader, a1: &mut &[u8], a2: m::time::Time, a3: &mut Vec<u8>, a4: (impl FnOnce(&m::http::framing::Head<'_>, &[u8]) -> T)) -> Result<Option<T>, m::http::framing::Violation> { <m::http::framing::Reader>::read::<T>(a0, a1, a2, a3, a4) } }
 let _: fn(&m::http::framing::Reader) -> Option<m::time::Time> = <m::http::framing::Reader>::deadline;
} };
const _: () = { fn check() where m::http::framing::Reader: Auto + Debug + Default {} };
const _: () = { fn check<'a>() {
 match any::<m::http::framing::ResponseHead<'a>>() { m::http::framing::ResponseHead { status, reason, fields, bytes, length, keep_alive } => { let _: u16 = status; let _: &'a str = reason; let _: &'a [httparse::Header<'a>] = fields; let _: usize = bytes; let _: Option<m::http::framing::Length> = length; let _: bool = keep_alive; } }
} };
const _: () = { fn check<'a>() {
 { fn f<'a, 'b>(a0: &'b [u8], a1: &'a mut m::http::framing::FieldSpace<'b>) -> Result<Option<m::http::framing::ResponseHead<'a>>, m::http::framing::Violation> where 'b: 'a { <m::http::framing::ResponseHead<'a>>::parse(a0, a1) } }
} };
const _: () = { fn check<'a>() {
 fn need<'a>() where m::http::framing::ResponseHead<'a>: Send {} need();
} };
const _: () = { fn check<'a>() {
 fn need<'a>() where m::http::framing::ResponseHead<'a>: Sync {} need();
} };
const _: () = { fn check<'a>() {
 fn need<'a>() where m::http::framing::ResponseHead<'a>: Unpin {} need();
} };
const _: () = { fn check<'a>() {
 fn need<'a>() where m::http::framing::ResponseHead<'a>: std::panic::UnwindSafe {} need();
} };
const _: () = { fn check<'a>() {
 fn need<'a>() where m::http::framing::ResponseHead<'a>: std::panic::RefUnwindSafe {} need();
} };
const _: () = { fn check<'a>() {
 fn need<'a>() where m::http::framing::ResponseHead<'a>: Debug {} need();
} };
const _: () = { fn check() {
 match any::<m::http::framing::Violation>() { m::http::framing::Violation { status, detail } => { let _: u16 = status; let _: &'static str = detail; } }
} };
const _: () = { fn check() where m::http::framing::Violation: Auto + Clone + Copy + Debug + Eq + PartialEq {} };
const _: () = { fn check() {
 { const fn f<'b>() -> m::http::framing::FieldSpace<'b> { m::http::framing::field_space() } }
} };
const _: () = { fn check() {
 let _: fn(&m::Token) -> Result<m::Claims, m::errors::TokenError> = m::inspect;
} };
use m::json as _;
use m::net as _;
const _: () = { fn check() {
 let _: m::net::CertificateFiles = any::<m::settings::CertificateFiles>();
 match any::<m::net::CertificateFiles>() { m::net::CertificateFiles { .. } => { } }
} };
const _: () = { fn check() {
 { fn f(a0: m::net::CertificateFiles, a1: (impl Into<std::path::PathBuf>), a2: (impl Into<std::path::PathBuf>)) -> m::net::CertificateFiles { <m::net::CertificateFiles>::identity(a0, a1, a2) } }
 { fn f(a0: m::net::CertificateFiles, a1: (impl Into<std::path::PathBuf>)) -> m::net::CertificateFiles { <m::net::CertificateFiles>::authority(a0, a1) } }
 let _: fn(m::net::CertificateFiles) -> m::net::CertificateFiles = <m::net::CertificateFiles>::optional_client_certificates;
 let _: fn(m::net::CertificateFiles) -> Result<m::Certificates, m::errors::CertificateError> = <m::net::CertificateFiles>::load;
} };
const _: () = { fn check() where m::net::CertificateFiles: Auto + Clone + Debug + Default + Eq + PartialEq {} };
const _: u16 = m::net::DISCOVERY_PORT;
const _: () = { fn check() {
 match any::<m::net::Discovery>() { m::net::Discovery { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn(u16) -> Result<m::net::Discovery, m::errors::BindError> = <m::net::Discovery>::listen;
 let _: fn(u16) -> Result<m::net::Discovery, m::errors::BindError> = <m::net::Discovery>::ask;
 let _: fn(&m::net::Discovery) -> u16 = <m::net::Discovery>::port;
} };
const _: () = { fn check() where m::net::Discovery: Auto + Debug {} };
const _: () = { struct Own; impl m::net::GroupAtRest for Own {
 fn start(self: Box<Own>, _: m::net::TellGroup) -> std::io::Result<Box<(dyn m::net::GroupLog)>> { any() }
} fn check() {
 let _: fn(Box<Own>, m::net::TellGroup) -> std::io::Result<Box<(dyn m::net::GroupLog)>> = <Own as m::net::GroupAtRest>::start;
 let _: &dyn m::net::GroupAtRest = &Own;
} };
const _: () = { struct Own; impl m::net::GroupLog for Own {
 fn push(self: &mut Own, _: m::core::LogTicket, _: m::core::GroupWrite) { any() }
 fn flush(self: &mut Own) { any() }
} fn check() {
 let _: fn(&mut Own, m::core::LogTicket, m::core::GroupWrite) = <Own as m::net::GroupLog>::push;
 let _: fn(&mut Own) = <Own as m::net::GroupLog>::flush;
 let _: &dyn m::net::GroupLog = &Own;
} };
const _: () = { fn check() {
 let _: m::net::GroupNote = any::<m::store::group::GroupNote>();
 match any::<m::net::GroupNote>() {
  m::net::GroupNote::Written { through } => { let _: m::core::LogTicket = through; }
  m::net::GroupNote::Trouble { reason } => { let _: String = reason; }
  m::net::GroupNote::Well => { }
 }
} };
const _: () = { fn check() where m::net::GroupNote: Auto + Clone + Debug + Eq + PartialEq {} };
const _: () = { struct Own; impl m::net::Jobs for Own {
 fn push(self: &mut Own, _: m::core::Ticket, _: Box<m::core::JobWrite>) { any() }
 fn flush(self: &mut Own) { any() }
} fn check() {
 let _: fn(&mut Own, m::core::Ticket, Box<m::core::JobWrite>) = <Own as m::net::Jobs>::push;
 let _: fn(&mut Own) = <Own as m::net::Jobs>::flush;
 let _: &dyn m::net::Jobs = &Own;
} };
const _: () = { struct Own; impl m::net::JobsAtRest for Own {
 fn start(self: Box<Own>, _: m::net::TellStored) -> std::io::Result<Box<(dyn m::net::Jobs)>> { any() }
} fn check() {
 let _: fn(Box<Own>, m::net::TellStored) -> std::io::Result<Box<(dyn m::net::Jobs)>> = <Own as m::net::JobsAtRest>::start;
 let _: &dyn m::net::JobsAtRest = &Own;
} };
const _: () = { fn check() {
 match any::<m::net::Listener>() { m::net::Listener { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn(std::net::SocketAddr) -> Result<m::net::Listener, m::errors::BindError> = <m::net::Listener>::bind;
 let _: fn(&m::net::Listener) -> std::net::SocketAddr = <m::net::Listener>::local_addr;
} };
const _: () = { fn check() where m::net::Listener: Auto + Debug {} };
const _: () = { fn check() {
 let _: m::net::Security = any::<m::settings::Security>();
 match any::<m::net::Security>() { m::net::Security { secret, token, allow_open, certificates, hosts, origins, no_udp, max_file_bytes, copies, seal_key, unseal, .. } => { let _: Option<m::Secret> = secret; let _: Option<m::Token> = token; let _: Vec<ipnet::IpNet> = allow_open; let _: Option<m::Certificates> = certificates; let _: Vec<String> = hosts; let _: Vec<String> = origins; let _: bool = no_udp; let _: Option<u64> = max_file_bytes; let _: Option<u32> = copies; let _: Option<m::SealKey> = seal_key; let _: bool = unseal; } }
} };
const _: () = { fn check() where m::net::Security: Auto + Clone + Debug + Default {} };
const _: () = { struct Own; impl m::net::Services for Own {
 fn run(self: &Own, _: m::core::Run) { any() }
 fn stop(self: &Own, _: m::core::RunId) { any() }
 fn finish(self: Box<Own>, _: std::time::Duration) { any() }
} fn check() {
 let _: fn(&Own, m::core::Run) = <Own as m::net::Services>::run;
 let _: fn(&Own, m::core::Run, std::sync::Arc<m::service::Workspace>) -> bool = <Own as m::net::Services>::run_in;
 let _: fn(&Own, m::core::RunId) = <Own as m::net::Services>::stop;
 let _: fn(&Own, m::core::RunId, u64) = <Own as m::net::Services>::taken;
 let _: fn(&Own) -> m::service::CacheCounts = <Own as m::net::Services>::cache_counts;
 let _: fn(Box<Own>, std::time::Duration) = <Own as m::net::Services>::finish;
 let _: &dyn m::net::Services = &Own;
} };
const _: () = { struct Own; impl m::net::ServicesAtRest for Own {
 fn start(self: Box<Own>, _: std::sync::Arc<(dyn m::service::Report)>) -> std::io::Result<Box<(dyn m::net::Services)>> { any() }
} fn check() {
 let _: fn(Box<Own>, std::sync::Arc<(dyn m::service::Report)>) -> std::io::Result<Box<(dyn m::net::Services)>> = <Own as m::net::ServicesAtRest>::start;
 let _: &dyn m::net::ServicesAtRest = &Own;
} };
const _: () = { fn check() {
 match any::<m::net::Settings>() { m::net::Settings { config, identity, seed, dialects, writer, boot, stored, jobs, stored_group, group, agreement, loans, stop_grace, entropy, services, discovery, supervisor } => { let _: m::core::Config = config; let _: m::core::Identity = identity; let _: u64 = seed; let _: m::wire::DialectMemory = dialects; let _: Option<m::store::Writer> = writer; let _: u32 = boot; let _: Vec<m::core::StoredJob> = stored; let _: Option<Box<(dyn m::net::JobsAtRest)>> = jobs; let _: Option<m::core::StoredGroup> = stored_group; let _: Option<Box<(dyn m::net::GroupAtRest)>> = group; let _: m::core::AgreementConfig = agreement; let _: Option<m::core::LoanConfig> = loans; let _: std::time::Duration = stop_grace; let _: [u8; 32] = entropy; let _: Option<Box<(dyn m::net::ServicesAtRest)>> = services; let _: Option<m::net::Discovery> = discovery; let _: Option<m::net::Supervisor> = supervisor; } }
} };
const _: () = { fn check() {
 let _: fn(m::core::Config, m::core::Identity, u64) -> m::net::Settings = <m::net::Settings>::new;
} };
const _: () = { fn check() where m::net::Settings: Send + Unpin {} };
const _: () = { fn check() {
 let _: m::net::StoreNote = any::<m::store::jobs::StoreNote>();
 match any::<m::net::StoreNote>() {
  m::net::StoreNote::Written { through } => { let _: m::core::Ticket = through; }
  m::net::StoreNote::Failed { from, through, reason } => { let _: m::core::Ticket = from; let _: m::core::Ticket = through; let _: String = reason; }
 }
} };
const _: () = { fn check() where m::net::StoreNote: Auto + Clone + Debug + Eq + PartialEq {} };
const _: () = { fn check() {
 match any::<m::net::Supervisor>() { m::net::Supervisor { address, tls, directory } => { let _: m::Address = address; let _: Option<m::net::Tls> = tls; let _: std::path::PathBuf = directory; } }
} };
const _: () = { fn check() where m::net::Supervisor: Clone + Debug + Send + Sync + Unpin {} };
const _: () = { fn check() {
 let _: Box<(dyn Fn(m::net::GroupNote) + Send)> = any::<m::net::TellGroup>();
} };
const _: () = { fn check() {
 let _: Box<(dyn Fn(m::net::StoreNote) + Send)> = any::<m::net::TellStored>();
} };
const _: () = { fn check() {
 let _: m::net::Tls = any::<m::settings::Tls>();
 match any::<m::net::Tls>() { m::net::Tls { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn(Option<&std::path::Path>) -> Result<m::net::Tls, m::errors::TlsError> = <m::net::Tls>::new;
} };
const _: () = { fn check() where m::net::Tls: Clone + Debug + Send + Sync + Unpin {} };
const _: () = { struct Own; impl m::net::Watcher for Own {
 fn registry(self: &mut Own, _: &m::core::Identity, _: &m::wire::LoadAnswer, _: Option<m::core::GroupStanding>, _: &[m::NodeEntry]) { any() }
 fn event(self: &mut Own, _: &m::Event) { any() }
} fn check() {
 let _: fn(&mut Own, &m::core::Identity, &m::wire::LoadAnswer, Option<m::core::GroupStanding>, &[m::NodeEntry]) = <Own as m::net::Watcher>::registry;
 let _: fn(&mut Own, m::core::FarmView) = <Own as m::net::Watcher>::farm;
 let _: fn(&mut Own, &m::Event) = <Own as m::net::Watcher>::event;
 let _: &dyn m::net::Watcher = &Own;
} };
const _: () = { fn check() {
 let _: fn(m::net::Listener, m::net::Settings, &mut (dyn m::net::Watcher)) -> Result<m::Stop, m::errors::RunError> = m::net::run;
} };
const _: () = { fn check() {
 { fn f(a0: m::net::Listener, a1: m::net::Settings, a2: (impl m::net::Watcher + Send + 'static)) -> Result<m::Running, m::errors::RunError> { m::net::start(a0, a1, a2) } }
} };
use m::service as _;
const _: () = { fn check() {
 match any::<m::service::CacheCounts>() { m::service::CacheCounts { memory_hits, redis_hits, misses, redis_errors } => { let _: u64 = memory_hits; let _: u64 = redis_hits; let _: u64 = misses; let _: u64 = redis_errors; } }
} };
const _: () = { fn check() where m::service::CacheCounts: Auto + Clone + Copy + Debug + Default + Eq + PartialEq {} };
const _: () = { fn check() {
 match any::<m::service::Executor>() { m::service::Executor { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn(m::service::ExecutorConfig, std::sync::Arc<(dyn m::service::Report)>) -> std::io::Result<m::service::Executor> = <m::service::Executor>::start;
 let _: fn(&m::service::Executor, m::core::Run) = <m::service::Executor>::run;
 let _: fn(&m::service::Executor) -> m::service::CacheCounts = <m::service::Executor>::cache_counts;
 let _: fn(&m::service::Executor, m::core::RunId) = <m::service::Executor>::stop;
 let _: fn(&m::service::Executor, m::core::RunId, u64) = <m::service::Executor>::taken;
 let _: fn(m::service::Executor, std::time::Duration) = <m::service::Executor>::finish;
} };
const _: () = { fn check() where m::service::Executor: Send + Sync + Unpin + m::net::Services {} };
const _: () = { fn check() {
 let _: m::service::ExecutorConfig = any::<m::settings::ExecutorConfig>();
 match any::<m::service::ExecutorConfig>() { m::service::ExecutorConfig { services, directory, allow_exec, threads, rescan } => { let _: Vec<Box<(dyn m::Service)>> = services; let _: Option<std::path::PathBuf> = directory; let _: bool = allow_exec; let _: usize = threads; let _: std::time::Duration = rescan; } }
} };
const _: () = { fn check() {
 { fn f(a0: m::service::ExecutorConfig, a1: m::service::Redis) -> (impl m::net::ServicesAtRest) { <m::service::ExecutorConfig>::with_redis(a0, a1) } }
} };
const _: () = { fn check() where m::service::ExecutorConfig: Default + Send + Sync + Unpin + m::net::ServicesAtRest {} };
const _: () = { fn check() {
 match any::<m::service::Primes>() { m::service::Primes => { } }
} };
const _: () = { fn check() where m::service::Primes: Auto + m::Service {} };
const _: () = { fn check() {
 match any::<m::service::Query>() { m::service::Query => { } }
} };
const _: () = { fn check() where m::service::Query: Auto + m::Service {} };
const _: () = { fn check() {
 let _: m::service::Redis = any::<m::settings::Redis>();
 match any::<m::service::Redis>() { m::service::Redis { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn(&str, Option<String>) -> std::io::Result<m::service::Redis> = <m::service::Redis>::new;
} };
const _: () = { fn check() where m::service::Redis: Auto + Clone + Debug {} };
const _: () = { struct Own; impl m::service::Report for Own {
 fn finished(self: &Own, _: m::core::RunId, _: m::core::Outcome) { any() }
 fn printed(self: &Own, _: m::core::RunId, _: m::Stream, _: Vec<u8>, _: Option<u64>) { any() }
 fn offers(self: &Own, _: Vec<m::ServiceOffer>) { any() }
} fn check() {
 let _: fn(&Own, m::core::RunId, m::core::Outcome) = <Own as m::service::Report>::finished;
 let _: fn(&Own, m::core::RunId, m::Stream, Vec<u8>, Option<u64>) = <Own as m::service::Report>::printed;
 let _: fn(&Own, Vec<m::ServiceOffer>) = <Own as m::service::Report>::offers;
 let _: &dyn m::service::Report = &Own;
} };
const _: () = { fn check() {
 match any::<m::service::Sleep>() { m::service::Sleep => { } }
} };
const _: () = { fn check() where m::service::Sleep: Auto + m::Service {} };
const _: () = { fn check() {
 match any::<m::service::System>() { m::service::System { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn() -> m::service::System = <m::service::System>::new;
} };
const _: () = { fn check() where m::service::System: Auto + Default + m::Service {} };
const _: () = { fn check() {
 match any::<m::service::Workspace>() { m::service::Workspace { .. } => { } }
} };
const _: () = { fn check() where m::service::Workspace: Auto + Debug {} };
const _: () = { fn check() {
 let _: fn() -> Vec<Box<(dyn m::Service)>> = m::service::builtins;
 let _: fn() -> Vec<Box<(dyn m::Service)>> = m::settings::builtins;
} };
const _: () = { fn check() {
 let _: fn() -> &'static str = m::service::manifest_help;
} };
use m::settings as _;
const _: () = { fn check() {
 let _: m::settings::Dialect = any::<m::wire::Dialect>();
 match any::<m::settings::Dialect>() {
  m::settings::Dialect::Native => { }
  m::settings::Dialect::Seed => { }
  m::settings::Dialect::Gen2025_2 => { }
  m::settings::Dialect::Gen2026_1 => { }
 }
} };
const _: () = { fn check() {
 let _: [m::settings::Dialect; 4] = const { <m::settings::Dialect>::ALL };
 { const fn f(a0: m::settings::Dialect) -> &'static str { <m::settings::Dialect>::as_str(a0) } }
 let _: fn(&str) -> Option<m::settings::Dialect> = <m::settings::Dialect>::parse;
} };
const _: () = { fn check() where m::settings::Dialect: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 let _: m::settings::Durability = any::<m::wire::Durability>();
 match any::<m::settings::Durability>() {
  m::settings::Durability::Fsync => { }
  m::settings::Durability::Os => { }
  m::settings::Durability::Memory => { }
 }
} };
const _: () = { fn check() {
 let _: [m::settings::Durability; 3] = const { <m::settings::Durability>::ALL };
 { const fn f(a0: m::settings::Durability) -> &'static str { <m::settings::Durability>::as_str(a0) } }
 let _: fn(&str) -> Option<m::settings::Durability> = <m::settings::Durability>::parse;
} };
const _: () = { fn check() where m::settings::Durability: Auto + Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd {} };
use m::settings::IpNet as _;
const _: () = { fn check() {
 let _: m::settings::Permille = any::<m::wire::Permille>();
 match any::<m::settings::Permille>() { m::settings::Permille { .. } => { } }
} };
const _: () = { fn check() {
 let _: m::settings::Permille = const { <m::settings::Permille>::MAX };
 let _: fn(u64) -> m::settings::Permille = <m::settings::Permille>::new;
 let _: fn(u64, u64) -> m::settings::Permille = <m::settings::Permille>::of;
 { const fn f(a0: m::settings::Permille) -> u64 { <m::settings::Permille>::get(a0) } }
} };
const _: () = { fn check() where m::settings::Permille: Auto + Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 let _: m::settings::Role = any::<m::wire::Role>();
 match any::<m::settings::Role>() {
  m::settings::Role::Master => { }
  m::settings::Role::Worker => { }
 }
} };
const _: () = { fn check() {
 { const fn f(a0: m::settings::Role) -> &'static str { <m::settings::Role>::as_str(a0) } }
 let _: fn(&str) -> Option<m::settings::Role> = <m::settings::Role>::parse;
} };
const _: () = { fn check() where m::settings::Role: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::settings::StatePlace>() {
  m::settings::StatePlace::Memory => { }
  m::settings::StatePlace::Default => { }
  m::settings::StatePlace::Under(f0) => { let _: std::path::PathBuf = f0; }
 }
} };
const _: () = { fn check() where m::settings::StatePlace: Auto + Clone + Debug + Eq + PartialEq {} };
const _: () = { fn check() {
 let _: m::settings::Watch = any::<m::wire::Watch>();
 match any::<m::settings::Watch>() {
  m::settings::Watch::No => { }
  m::settings::Watch::Text => { }
  m::settings::Watch::Bytes => { }
 }
} };
const _: () = { fn check() {
 { const fn f(a0: bool, a1: bool) -> m::settings::Watch { <m::settings::Watch>::of(a0, a1) } }
 { const fn f(a0: m::settings::Watch) -> bool { <m::settings::Watch>::is_wanted(a0) } }
} };
const _: () = { fn check() where m::settings::Watch: Auto + Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd {} };
use m::sim as _;
const _: () = { fn check() {
 match any::<m::sim::Failure>() { m::sim::Failure { kind, seed, step, at_us, what } => { let _: m::sim::Kind = kind; let _: u64 = seed; let _: u64 = step; let _: u64 = at_us; let _: String = what; } }
} };
const _: () = { fn check() where m::sim::Failure: Auto + Clone + Debug + Eq + PartialEq + std::error::Error + std::fmt::Display {} };
const _: () = { fn check() {
 match any::<m::sim::Kind>() {
  m::sim::Kind::Registry => { }
  m::sim::Kind::Farm => { }
  m::sim::Kind::Cuts => { }
  m::sim::Kind::Group => { }
  m::sim::Kind::Loans => { }
  m::sim::Kind::Copies => { }
  m::sim::Kind::Fleet => { }
 }
} };
const _: () = { fn check() {
 let _: [m::sim::Kind; 7] = const { <m::sim::Kind>::ALL };
 { const fn f(a0: m::sim::Kind) -> &'static str { <m::sim::Kind>::as_str(a0) } }
} };
const _: () = { fn check() where m::sim::Kind: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: &str = m::sim::LOG_TARGET;
const _: () = { fn check() {
 match any::<m::sim::Plan>() { m::sim::Plan { seed, interval, timeout, delay_min, delay_max, fault_every, safety, skew, loss, doubled, .. } => { let _: u64 = seed; let _: std::time::Duration = interval; let _: std::time::Duration = timeout; let _: std::time::Duration = delay_min; let _: std::time::Duration = delay_max; let _: std::time::Duration = fault_every; let _: std::time::Duration = safety; let _: u64 = skew; let _: u64 = loss; let _: u64 = doubled; } }
} };
const _: () = { fn check() {
 let _: fn(u64) -> m::sim::Plan = <m::sim::Plan>::draw;
} };
const _: () = { fn check() where m::sim::Plan: Auto + Clone + Debug {} };
const _: () = { fn check() {
 let _: m::sim::Planted = any::<m::sim::PlantedInGroup>();
 match any::<m::sim::Planted>() {
  m::sim::Planted::Nothing => { }
  m::sim::Planted::DiskLies => { }
  m::sim::Planted::WorkerForgets => { }
  m::sim::Planted::MadeUpResults => { }
  m::sim::Planted::TooManySlots => { }
  m::sim::Planted::EndsLost => { }
  m::sim::Planted::LongCuts => { }
  m::sim::Planted::OldBoots => { }
  m::sim::Planted::GroupDiskLies => { }
  m::sim::Planted::EndsLostOnTheWay => { }
  m::sim::Planted::Storms => { }
  m::sim::Planted::ReturnsLost => { }
  m::sim::Planted::OneIsNotHeard => { }
  m::sim::Planted::LocalReads => { }
  m::sim::Planted::LateHolders => { }
  m::sim::Planted::CopiesUnstored => { }
  m::sim::Planted::LateGuards => { }
 }
} };
const _: () = { fn check() where m::sim::Planted: Auto + Clone + Copy + Debug + Eq + PartialEq {} };
const _: () = { fn check() {
 match any::<m::sim::Report>() { m::sim::Report { kind, seed, tally, trace } => { let _: m::sim::Kind = kind; let _: u64 = seed; let _: m::sim::Tally = tally; let _: u64 = trace; } }
} };
const _: () = { fn check() where m::sim::Report: Auto + Clone + Debug + Eq + PartialEq {} };
const _: () = { fn check() {
 match any::<m::sim::Tally>() { m::sim::Tally { runs, steps, faults, crashes, timeouts, jobs, attempts, failed_writes, cuts, lost, leaders, loans, strange, adopted, feasts, agreed, healed_ms } => { let _: u64 = runs; let _: u64 = steps; let _: u64 = faults; let _: u64 = crashes; let _: u64 = timeouts; let _: u64 = jobs; let _: u64 = attempts; let _: u64 = failed_writes; let _: u64 = cuts; let _: u64 = lost; let _: u64 = leaders; let _: u64 = loans; let _: u64 = strange; let _: u64 = adopted; let _: u64 = feasts; let _: u64 = agreed; let _: u64 = healed_ms; } }
} };
const _: () = { fn check() where m::sim::Tally: Auto + Clone + Copy + Debug + Default + Eq + PartialEq + std::ops::AddAssign {} };
const _: () = { fn check() {
 let _: fn(m::sim::Kind, u64) -> Result<m::sim::Report, m::sim::Failure> = m::sim::run;
} };
const _: () = { fn check() {
 let _: fn(&[m::sim::Kind], u64, u64, Option<std::time::Duration>) -> Result<m::sim::Tally, m::sim::Failure> = m::sim::run_many;
} };
const _: () = { fn check() {
 let _: fn(u64, m::sim::Planted) -> Result<m::sim::Report, m::sim::Failure> = m::sim::run_planted;
} };
const _: () = { fn check() {
 let _: fn(u64, m::sim::Planted) -> Result<m::sim::Report, m::sim::Failure> = m::sim::run_planted_in_group;
} };
use m::store as _;
const _: () = { fn check<T, W>() {
 match any::<m::store::LogWriter<T, W>>() { m::store::LogWriter { .. } => { } }
} };
const _: () = { fn check<T, W>() {
 let _: fn(&mut m::store::LogWriter<T, W>, T, W) = <m::store::LogWriter<T, W>>::push;
 let _: fn(&mut m::store::LogWriter<T, W>) = <m::store::LogWriter<T, W>>::flush;
 let _: fn(m::store::LogWriter<T, W>) = <m::store::LogWriter<T, W>>::finish;
} };
const _: () = { fn check<T, W>() where T: Send, W: Send {
 fn need<T, W>() where T: Send, W: Send, m::store::LogWriter<T, W>: Send {} need::<T, W>();
} };
const _: () = { fn check<T, W>() where T: Sync + Send, W: Sync + Send {
 fn need<T, W>() where T: Sync + Send, W: Sync + Send, m::store::LogWriter<T, W>: Sync {} need::<T, W>();
} };
const _: () = { fn check<T, W>() where T: Unpin, W: Unpin {
 fn need<T, W>() where T: Unpin, W: Unpin, m::store::LogWriter<T, W>: Unpin {} need::<T, W>();
} };
const _: () = { fn check<T, W>() where T: std::panic::UnwindSafe, W: std::panic::UnwindSafe {
 fn need<T, W>() where T: std::panic::UnwindSafe, W: std::panic::UnwindSafe, m::store::LogWriter<T, W>: std::panic::UnwindSafe {} need::<T, W>();
} };
const _: () = { fn check<T, W>() where T: std::panic::RefUnwindSafe, W: std::panic::RefUnwindSafe {
 fn need<T, W>() where T: std::panic::RefUnwindSafe, W: std::panic::RefUnwindSafe, m::store::LogWriter<T, W>: std::panic::RefUnwindSafe {} need::<T, W>();
} };
const _: () = { fn check<T, W>() where T: Debug, W: Debug {
 fn need<T, W>() where T: Debug, W: Debug, m::store::LogWriter<T, W>: Debug {} need::<T, W>();
} };
const _: () = { fn check<'a>() {
 match any::<m::store::Owner<'a>>() {
  m::store::Owner::Master(f0) => { let _: std::net::SocketAddr = f0; }
  m::store::Owner::Worker(f0) => { let _: &'a str = f0; }
  m::store::Owner::NamelessWorker => { }
 }
} };
const _: () = { fn check<'a>() {
 fn need<'a>() where m::store::Owner<'a>: Send {} need();
} };
const _: () = { fn check<'a>() {
 fn need<'a>() where m::store::Owner<'a>: Sync {} need();
} };
const _: () = { fn check<'a>() {
 fn need<'a>() where m::store::Owner<'a>: Unpin {} need();
} };
const _: () = { fn check<'a>() {
 fn need<'a>() where m::store::Owner<'a>: std::panic::UnwindSafe {} need();
} };
const _: () = { fn check<'a>() {
 fn need<'a>() where m::store::Owner<'a>: std::panic::RefUnwindSafe {} need();
} };
const _: () = { fn check<'a>() {
 fn need<'a>() where m::store::Owner<'a>: Clone {} need();
} };
const _: () = { fn check<'a>() {
 fn need<'a>() where m::store::Owner<'a>: Copy {} need();
} };
const _: () = { fn check<'a>() {
 fn need<'a>() where m::store::Owner<'a>: Debug {} need();
} };
const _: () = { fn check() {
 match any::<m::store::StateDir>() { m::store::StateDir { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn(&m::store::StateDir) -> m::wire::DialectMemory = <m::store::StateDir>::dialects;
} };
const _: () = { fn check() {
 let _: fn(&m::store::StateDir) -> Result<Option<m::ServerId>, m::errors::StateError> = <m::store::StateDir>::identity;
 let _: fn(&m::store::StateDir) -> Result<m::ServerId, m::errors::StateError> = <m::store::StateDir>::create_identity;
 let _: fn(&m::store::StateDir) -> Result<(), m::errors::StateError> = <m::store::StateDir>::discard;
 let _: fn() -> m::ServerId = <m::store::StateDir>::ephemeral_identity;
} };
const _: () = { fn check() {
 let _: fn(&std::path::Path, std::net::SocketAddr) -> Result<m::store::StateDir, m::errors::StateError> = <m::store::StateDir>::open;
 let _: fn(&std::path::Path, Option<&str>) -> Result<m::store::StateDir, m::errors::StateError> = <m::store::StateDir>::open_worker;
 let _: fn(&std::path::Path, m::store::Owner<'_>) -> Result<m::store::StateDir, m::errors::StateError> = <m::store::StateDir>::find;
 let _: fn(&std::path::Path, m::store::Owner<'_>) -> Result<Vec<std::path::PathBuf>, m::errors::StateError> = <m::store::StateDir>::set_aside;
 { fn f(a0: &mut m::store::StateDir, a1: (impl FnOnce(m::errors::StateError) + Send + 'static)) -> Result<(), m::errors::StateError> { <m::store::StateDir>::keep_marked(a0, a1) } }
 let _: for<'s> fn(&'s m::store::StateDir) -> &'s std::path::Path = <m::store::StateDir>::path;
 let _: for<'s> fn(&'s m::store::StateDir) -> Option<&'s std::path::Path> = <m::store::StateDir>::moved_from;
 let _: for<'s> fn(&'s m::store::StateDir) -> &'s [std::path::PathBuf] = <m::store::StateDir>::unused;
 let _: fn(&m::store::StateDir) -> Option<std::time::Duration> = <m::store::StateDir>::age;
} };
const _: () = { fn check() where m::store::StateDir: Auto + Debug {} };
const _: () = { fn check() {
 match any::<m::store::Writer>() { m::store::Writer { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn(&m::store::StateDir) -> Result<m::store::Writer, m::errors::StateError> = <m::store::Writer>::start;
 let _: fn(&m::store::Writer, &m::wire::DialectMemory) = <m::store::Writer>::save_dialects;
 let _: fn(m::store::Writer) = <m::store::Writer>::finish;
} };
const _: () = { fn check() where m::store::Writer: Auto + Debug {} };
const _: () = { fn check() {
 let _: fn(&std::path::Path) -> Option<std::time::Duration> = m::store::age;
} };
const _: () = { fn check() {
 let _: fn() -> Result<std::path::PathBuf, m::errors::StateError> = m::store::default_base;
} };
use m::store::group as _;
const _: () = { fn check() {
 match any::<m::store::group::GroupStore>() { m::store::group::GroupStore { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn(&std::path::Path, &m::ServerId) -> Result<(m::store::group::GroupStore, m::core::StoredGroup, Option<String>), m::errors::StateError> = <m::store::group::GroupStore>::open;
 let _: fn() -> (m::store::group::GroupStore, m::core::StoredGroup) = <m::store::group::GroupStore>::in_memory;
 { fn f(a0: m::store::group::GroupStore, a1: (impl Fn(m::net::GroupNote) + Send + 'static)) -> std::io::Result<m::store::group::GroupWriter> { <m::store::group::GroupStore>::start(a0, a1) } }
} };
const _: () = { fn check() where m::store::group::GroupStore: Auto + Debug + m::net::GroupAtRest {} };
const _: () = { fn check() {
 let _: m::store::LogWriter<m::core::LogTicket, m::core::GroupWrite> = any::<m::store::group::GroupWriter>();
} };
const _: () = { fn check() {
 let _: fn(&m::core::StoredGroup) -> String = m::store::group::describe;
} };
use m::store::jobs as _;
const _: () = { fn check() {
 match any::<m::store::jobs::JobStore>() { m::store::jobs::JobStore { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn(&std::path::Path, m::settings::Durability, &m::ServerId) -> Result<(m::store::jobs::JobStore, m::store::jobs::Recovered), m::errors::StateError> = <m::store::jobs::JobStore>::open;
 { fn f(a0: m::store::jobs::JobStore, a1: (impl Fn(m::net::StoreNote) + Send + 'static)) -> std::io::Result<m::store::jobs::JobWriter> { <m::store::jobs::JobStore>::start(a0, a1) } }
} };
const _: () = { fn check() where m::store::jobs::JobStore: Auto + Debug + m::net::JobsAtRest {} };
const _: () = { fn check() {
 let _: m::store::LogWriter<m::core::Ticket, Box<m::core::JobWrite>> = any::<m::store::jobs::JobWriter>();
} };
const _: () = { fn check() {
 match any::<m::store::jobs::Recovered>() { m::store::jobs::Recovered { boot, jobs, rolled_back, left_alone, bytes, segments } => { let _: u32 = boot; let _: Vec<m::core::StoredJob> = jobs; let _: Option<String> = rolled_back; let _: Option<String> = left_alone; let _: u64 = bytes; let _: usize = segments; } }
} };
const _: () = { fn check() where m::store::jobs::Recovered: Auto + Clone + Debug + Eq + PartialEq {} };
use m::time as _;
const _: () = { fn check() {
 match any::<m::time::Seconds>() { m::time::Seconds(f0) => { let _: std::time::Duration = f0; } }
} };
const _: () = { fn check() where m::time::Seconds: Auto + std::fmt::Display {} };
const _: () = { fn check() {
 match any::<m::time::Time>() { m::time::Time { .. } => { } }
} };
const _: () = { fn check() {
 let _: m::time::Time = const { <m::time::Time>::ZERO };
 let _: m::time::Time = const { <m::time::Time>::FAR };
 { const fn f(a0: u64) -> m::time::Time { <m::time::Time>::from_micros(a0) } }
 { const fn f(a0: m::time::Time) -> u64 { <m::time::Time>::as_micros(a0) } }
 { const fn f(a0: m::time::Time, a1: m::time::Time) -> std::time::Duration { <m::time::Time>::since(a0, a1) } }
} };
const _: () = { fn check() where m::time::Time: Auto + Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd + std::ops::Add<std::time::Duration, Output = m::time::Time> + std::ops::Sub<std::time::Duration, Output = m::time::Time> {} };
const _: () = { fn check() {
 let _: fn(std::time::Duration) -> u64 = m::time::micros;
} };
use m::wire as _;
const _: usize = m::wire::AGREE_BYTES;
const _: () = { fn check() {
 match any::<m::wire::Admission>() { m::wire::Admission { group_id, raft_id, key, members } => { let _: m::wire::GroupId = group_id; let _: m::wire::RaftId = raft_id; let _: String = key; let _: Vec<m::wire::Member> = members; } }
} };
const _: () = { fn check() where m::wire::Admission: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Admit>() { m::wire::Admit { server_id, name, address, group, state_id, ledger } => { let _: m::ServerId = server_id; let _: String = name; let _: m::Address = address; let _: String = group; let _: m::wire::GroupId = state_id; let _: u64 = ledger; } }
} };
const _: () = { fn check() where m::wire::Admit: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Adoption>() { m::wire::Adoption { worker, from, owner, generation } => { let _: m::ServerId = worker; let _: m::ServerId = from; let _: m::ServerId = owner; let _: u64 = generation; } }
} };
const _: () = { fn check() {
 let _: fn(&m::wire::Adoption, &mut String) = <m::wire::Adoption>::to_json;
 let _: fn(&str) -> Result<m::wire::Adoption, String> = <m::wire::Adoption>::from_json;
} };
const _: () = { fn check() where m::wire::Adoption: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Agree>() { m::wire::Agree { envelope, kind } => { let _: m::wire::Envelope = envelope; let _: m::wire::AgreeKind = kind; } }
} };
const _: () = { fn check() where m::wire::Agree: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::AgreeAnswer>() { m::wire::AgreeAnswer { envelope, kind } => { let _: m::wire::Envelope = envelope; let _: m::wire::AgreeAnswerKind = kind; } }
} };
const _: () = { fn check() where m::wire::AgreeAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::AgreeAnswerKind>() {
  m::wire::AgreeAnswerKind::Append { success, match_index, hint, commit_index } => { let _: bool = success; let _: u64 = match_index; let _: Option<(u64, u64)> = hint; let _: u64 = commit_index; }
  m::wire::AgreeAnswerKind::Heartbeat { context, commit_index } => { let _: Option<String> = context; let _: u64 = commit_index; }
  m::wire::AgreeAnswerKind::Piece { last_index, next } => { let _: u64 = last_index; let _: u64 = next; }
 }
} };
const _: () = { fn check() {
 { const fn f(a0: &m::wire::AgreeAnswerKind) -> &'static str { <m::wire::AgreeAnswerKind>::word(a0) } }
} };
const _: () = { fn check() where m::wire::AgreeAnswerKind: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::AgreeKind>() {
  m::wire::AgreeKind::Append { prev_log_index, prev_log_term, leader_commit, entries } => { let _: u64 = prev_log_index; let _: u64 = prev_log_term; let _: u64 = leader_commit; let _: Vec<m::wire::LedgerEntry> = entries; }
  m::wire::AgreeKind::Heartbeat { leader_commit, context } => { let _: u64 = leader_commit; let _: Option<String> = context; }
  m::wire::AgreeKind::Snapshot { last_index, last_term, members, offset, done, data } => { let _: u64 = last_index; let _: u64 = last_term; let _: m::wire::VoterSets = members; let _: u64 = offset; let _: bool = done; let _: String = data; }
 }
} };
const _: () = { fn check() {
 { const fn f(a0: &m::wire::AgreeKind) -> &'static str { <m::wire::AgreeKind>::word(a0) } }
} };
const _: () = { fn check() where m::wire::AgreeKind: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Attempt>() { m::wire::Attempt { job_id, attempt } => { let _: m::JobId = job_id; let _: u32 = attempt; } }
} };
const _: () = { fn check() where m::wire::Attempt: Auto + Clone + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::wire::Auth>() {
  m::wire::Auth::Revoke { token_id, expires } => { let _: String = token_id; let _: Option<u64> = expires; }
  m::wire::Auth::Challenge { nonce, claims, to } => { let _: String = nonce; let _: Option<String> = claims; let _: Vec<m::Address> = to; }
  m::wire::Auth::Prove { proof } => { let _: String = proof; }
  m::wire::Auth::Revoked { token_id, expires } => { let _: String = token_id; let _: Option<u64> = expires; }
 }
} };
const _: () = { fn check() {
 { const fn f(a0: &m::wire::Auth) -> &'static str { <m::wire::Auth>::word(a0) } }
} };
const _: () = { fn check() where m::wire::Auth: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::AuthAnswer>() { m::wire::AuthAnswer { permissions, subject } => { let _: Vec<m::wire::Permission> = permissions; let _: Option<String> = subject; } }
} };
const _: () = { fn check() where m::wire::AuthAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::AuthProof>() { m::wire::AuthProof { nonce, proof } => { let _: String = nonce; let _: String = proof; } }
} };
const _: () = { fn check() where m::wire::AuthProof: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::BatchView>() { m::wire::BatchView { name, counts, age, work, remaining, .. } => { let _: m::ServiceName = name; let _: m::wire::JobCounts = counts; let _: std::time::Duration = age; let _: std::time::Duration = work; let _: Option<std::time::Duration> = remaining; } }
} };
const _: () = { fn check() where m::wire::BatchView: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::BatchesAnswer>() { m::wire::BatchesAnswer { batches, more } => { let _: Vec<m::wire::BatchView> = batches; let _: bool = more; } }
} };
const _: () = { fn check() where m::wire::BatchesAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Body>() {
  m::wire::Body::Heartbeat(f0) => { let _: m::wire::Heartbeat = f0; }
  m::wire::Body::HeartbeatAnswer(f0) => { let _: m::wire::HeartbeatAnswer = f0; }
  m::wire::Body::Gossip(f0) => { let _: Box<m::wire::gossip::Request> = f0; }
  m::wire::Body::GossipAck(f0) => { let _: Box<m::wire::gossip::Packet> = f0; }
  m::wire::Body::GossipPage(f0) => { let _: Box<m::wire::gossip::MemberPage> = f0; }
  m::wire::Body::Hello => { }
  m::wire::Body::HelloAnswer(f0) => { let _: Box<m::wire::HelloAnswer> = f0; }
  m::wire::Body::Nodes(f0) => { let _: Box<m::wire::NodesQuery> = f0; }
  m::wire::Body::NodesOffering(f0) => { let _: Box<m::wire::NodesOffering> = f0; }
  m::wire::Body::NodesAnswer(f0) => { let _: Box<m::wire::NodesAnswer> = f0; }
  m::wire::Body::Load => { }
  m::wire::Body::LoadAnswer(f0) => { let _: Box<m::wire::LoadAnswer> = f0; }
  m::wire::Body::Events => { }
  m::wire::Body::EventsAnswer { seq } => { let _: u64 = seq; }
  m::wire::Body::Event(f0) => { let _: Box<m::Event> = f0; }
  m::wire::Body::Leave { server_id } => { let _: m::ServerId = server_id; }
  m::wire::Body::Submit(f0) => { let _: Box<m::Submit> = f0; }
  m::wire::Body::SubmitWith(f0) => { let _: Box<m::wire::SubmitWith> = f0; }
  m::wire::Body::Result(f0) => { let _: Box<m::wire::ResultQuery> = f0; }
  m::wire::Body::Cancel(f0) => { let _: m::wire::JobRef = f0; }
  m::wire::Body::Bury(f0) => { let _: m::wire::JobRef = f0; }
  m::wire::Body::Kick(f0) => { let _: m::wire::JobRef = f0; }
  m::wire::Body::Usage(f0) => { let _: m::wire::JobTask = f0; }
  m::wire::Body::UsageAnswer(f0) => { let _: m::wire::JobTask = f0; }
  m::wire::Body::JobAnswer(f0) => { let _: Box<m::wire::JobAnswer> = f0; }
  m::wire::Body::JobOutput(f0) => { let _: Box<m::JobOutput> = f0; }
  m::wire::Body::OutputTaken(f0) => { let _: Box<m::wire::OutputTaken> = f0; }
  m::wire::Body::Jobs(f0) => { let _: Box<m::JobsQuery> = f0; }
  m::wire::Body::JobsAnswer(f0) => { let _: Box<m::wire::JobsAnswer> = f0; }
  m::wire::Body::Records(f0) => { let _: Box<m::wire::RecordsQuery> = f0; }
  m::wire::Body::RecordsAnswer(f0) => { let _: Box<m::wire::RecordsAnswer> = f0; }
  m::wire::Body::Batches(f0) => { let _: Box<m::wire::NamesQuery> = f0; }
  m::wire::Body::BatchesAnswer(f0) => { let _: Box<m::wire::BatchesAnswer> = f0; }
  m::wire::Body::Queues(f0) => { let _: Box<m::wire::NamesQuery> = f0; }
  m::wire::Body::QueuesAnswer(f0) => { let _: Box<m::wire::QueuesAnswer> = f0; }
  m::wire::Body::Stats => { }
  m::wire::Body::StatsAnswer(f0) => { let _: Box<m::wire::StatsAnswer> = f0; }
  m::wire::Body::Call(f0) => { let _: Box<m::wire::Call> = f0; }
  m::wire::Body::CallAnswer(f0) => { let _: Box<m::wire::CallAnswer> = f0; }
  m::wire::Body::Calls => { }
  m::wire::Body::CallsAnswer { server_id, instances } => { let _: m::ServerId = server_id; let _: Vec<m::wire::Instance> = instances; }
  m::wire::Body::WhereTo { hops } => { let _: u32 = hops; }
  m::wire::Body::Redirect(f0) => { let _: Box<m::wire::Redirect> = f0; }
  m::wire::Body::Workers { after } => { let _: Option<m::ServerId> = after; }
  m::wire::Body::WorkersAnswer(f0) => { let _: Box<m::wire::WorkersAnswer> = f0; }
  m::wire::Body::Control(f0) => { let _: Box<m::wire::Control> = f0; }
  m::wire::Body::ControlAnswer(f0) => { let _: Box<m::wire::ControlAnswer> = f0; }
  m::wire::Body::WorkerAlive(f0) => { let _: Box<m::wire::WorkerAlive> = f0; }
  m::wire::Body::WorkerWelcome(f0) => { let _: Box<m::wire::WorkerWelcome> = f0; }
  m::wire::Body::TaskRequest { worker } => { let _: Option<m::ServerId> = worker; }
  m::wire::Body::Query { user } => { let _: m::Json = user; }
  m::wire::Body::NoTask => { }
  m::wire::Body::Job(f0) => { let _: std::sync::Arc<m::wire::JobOrder> = f0; }
  m::wire::Body::JobStop(f0) => { let _: Box<m::wire::JobStop> = f0; }
  m::wire::Body::WorkerStatus(f0) => { let _: Box<m::wire::WorkerStatus> = f0; }
  m::wire::Body::StatusAck(f0) => { let _: Box<m::wire::StatusAck> = f0; }
  m::wire::Body::KeepAlive => { }
  m::wire::Body::Pong { worker } => { let _: Option<m::ServerId> = worker; }
  m::wire::Body::ElectionAck { worker, selected } => { let _: m::ServerId = worker; let _: String = selected; }
  m::wire::Body::ElectionAccepted { master } => { let _: String = master; }
  m::wire::Body::ElectQuestion => { }
  m::wire::Body::ElectAnswer(f0) => { let _: Box<m::wire::ElectAnswer> = f0; }
  m::wire::Body::Elect(f0) => { let _: Box<m::wire::Elect> = f0; }
  m::wire::Body::ElectVote(f0) => { let _: Box<m::wire::ElectVote> = f0; }
  m::wire::Body::LedgerQuestion => { }
  m::wire::Body::LedgerAnswer(f0) => { let _: Box<m::wire::LedgerAnswer> = f0; }
  m::wire::Body::Agree(f0) => { let _: Box<m::wire::Agree> = f0; }
  m::wire::Body::AgreeAnswer(f0) => { let _: Box<m::wire::AgreeAnswer> = f0; }
  m::wire::Body::Proof(f0) => { let _: Box<m::wire::Proof> = f0; }
  m::wire::Body::MembersQuestion => { }
  m::wire::Body::MembersAnswer(f0) => { let _: Box<m::wire::MembersAnswer> = f0; }
  m::wire::Body::Members(f0) => { let _: Box<m::wire::MembersAction> = f0; }
  m::wire::Body::Admission(f0) => { let _: Box<m::wire::Admission> = f0; }
  m::wire::Body::MembersDone(f0) => { let _: Box<m::wire::MembersDone> = f0; }
  m::wire::Body::Settings(f0) => { let _: Box<m::wire::SettingsQuery> = f0; }
  m::wire::Body::SettingsAnswer(f0) => { let _: Box<m::wire::SettingsAnswer> = f0; }
  m::wire::Body::LeaseQuestion { local, after } => { let _: bool = local; let _: Option<String> = after; }
  m::wire::Body::LeasesAnswer(f0) => { let _: Box<m::wire::LeasesAnswer> = f0; }
  m::wire::Body::Lease(f0) => { let _: Box<m::wire::LeaseRequest> = f0; }
  m::wire::Body::LeaseAnswer(f0) => { let _: Box<m::wire::Lease> = f0; }
  m::wire::Body::LoanRequest(f0) => { let _: Box<m::wire::LoanRequest> = f0; }
  m::wire::Body::LoanAnswer(f0) => { let _: Box<m::wire::LoanAnswer> = f0; }
  m::wire::Body::Move(f0) => { let _: Box<m::wire::WorkerMove> = f0; }
  m::wire::Body::Register(f0) => { let _: Box<m::wire::Registration> = f0; }
  m::wire::Body::Release(f0) => { let _: Box<m::wire::Release> = f0; }
  m::wire::Body::ReleaseAnswer(f0) => { let _: Box<m::wire::ReleaseAnswer> = f0; }
  m::wire::Body::Returned(f0) => { let _: Box<m::wire::Returned> = f0; }
  m::wire::Body::Loans { after } => { let _: Option<m::wire::LoanId> = after; }
  m::wire::Body::LoansAnswer(f0) => { let _: Box<m::wire::LoansAnswer> = f0; }
  m::wire::Body::LoanAction(f0) => { let _: Box<m::wire::LoanAction> = f0; }
  m::wire::Body::LoanDone(f0) => { let _: Box<m::wire::LoanDone> = f0; }
  m::wire::Body::Why(f0) => { let _: Box<m::wire::WhyQuery> = f0; }
  m::wire::Body::WhyAnswer(f0) => { let _: Box<m::wire::WhyAnswer> = f0; }
  m::wire::Body::Doctor => { }
  m::wire::Body::DoctorAnswer(f0) => { let _: Box<m::wire::doctor::DoctorAnswer> = f0; }
  m::wire::Body::History(f0) => { let _: Box<m::wire::HistoryQuery> = f0; }
  m::wire::Body::HistoryAnswer(f0) => { let _: Box<m::wire::HistoryAnswer> = f0; }
  m::wire::Body::Publish(f0) => { let _: Box<m::wire::shared::Publish> = f0; }
  m::wire::Body::PublishAnswer(f0) => { let _: Box<m::wire::shared::Published> = f0; }
  m::wire::Body::Read(f0) => { let _: Box<m::wire::shared::Read> = f0; }
  m::wire::Body::ReadAnswer(f0) => { let _: Box<m::Entry> = f0; }
  m::wire::Body::Keys(f0) => { let _: Box<m::wire::shared::Keys> = f0; }
  m::wire::Body::KeysAnswer(f0) => { let _: Box<m::wire::shared::KeyPage> = f0; }
  m::wire::Body::Watch { prefix } => { let _: String = prefix; }
  m::wire::Body::WatchAnswer => { }
  m::wire::Body::Change(f0) => { let _: Box<m::Change> = f0; }
  m::wire::Body::Copy(f0) => { let _: Box<m::wire::CopyRequest> = f0; }
  m::wire::Body::CopyAnswer(f0) => { let _: Box<m::wire::CopyAnswer> = f0; }
  m::wire::Body::Replicate(f0) => { let _: Box<m::wire::shared::Replicate> = f0; }
  m::wire::Body::ReplicateAnswer(f0) => { let _: Box<m::wire::shared::Replicated> = f0; }
  m::wire::Body::Fleet(f0) => { let _: Box<m::wire::fleet::FleetQuery> = f0; }
  m::wire::Body::FleetAnswer(f0) => { let _: Box<m::wire::fleet::FleetAnswer> = f0; }
  m::wire::Body::FleetChange(f0) => { let _: Box<m::wire::fleet::FleetChange> = f0; }
  m::wire::Body::FleetChanged(f0) => { let _: Box<m::wire::fleet::FleetChanged> = f0; }
  m::wire::Body::FleetLogs(f0) => { let _: Box<m::wire::fleet::FleetLogs> = f0; }
  m::wire::Body::FleetLines(f0) => { let _: Box<m::wire::fleet::FleetLines> = f0; }
  m::wire::Body::FleetSync(f0) => { let _: Box<m::wire::fleet::FleetSync> = f0; }
  m::wire::Body::FleetOrders(f0) => { let _: Box<m::wire::fleet::FleetOrders> = f0; }
  m::wire::Body::Login(f0) => { let _: m::Token = f0; }
  m::wire::Body::AuthQuestion => { }
  m::wire::Body::Auth(f0) => { let _: Box<m::wire::Auth> = f0; }
  m::wire::Body::AuthProof(f0) => { let _: Box<m::wire::AuthProof> = f0; }
  m::wire::Body::AuthAnswer(f0) => { let _: Box<m::wire::AuthAnswer> = f0; }
  m::wire::Body::Broadcast(f0) => { let _: Box<m::wire::Broadcast> = f0; }
  m::wire::Body::BroadcastAnswer(f0) => { let _: Box<m::wire::BroadcastAnswer> = f0; }
  m::wire::Body::Course(f0) => { let _: Box<m::wire::course::Envelope> = f0; }
  m::wire::Body::Version1(f0) => { let _: m::wire::version1::Line = f0; }
  m::wire::Body::Piggyback(f0) => { let _: Box<m::wire::Piggyback> = f0; }
  m::wire::Body::Error(f0) => { let _: Box<m::errors::ErrorAnswer> = f0; }
 _ => {} }
} };
const _: () = { fn check() {
 let _: fn(&m::wire::Body) -> m::wire::Permission = <m::wire::Body>::permission;
} };
const _: () = { fn check() {
 let _: fn(m::Submit, m::wire::JobOptions) -> m::wire::Body = <m::wire::Body>::submit;
 let _: for<'s> fn(&'s m::wire::Body) -> Option<&'s m::Submit> = <m::wire::Body>::as_submit;
} };
const _: () = { fn check() where m::wire::Body: Auto + Clone + Debug + Eq + From<m::wire::Piggyback> + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::BorrowedWorker>() { m::wire::BorrowedWorker { out, peer } => { let _: bool = out; let _: String = peer; } }
} };
const _: () = { fn check() where m::wire::BorrowedWorker: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Broadcast>() { m::wire::Broadcast { service, method, params, timeout, role, local, ignored } => { let _: m::ServiceName = service; let _: m::ServiceName = method; let _: m::Json = params; let _: std::time::Duration = timeout; let _: Option<m::settings::Role> = role; let _: bool = local; let _: Option<String> = ignored; } }
} };
const _: () = { fn check() where m::wire::Broadcast: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::BroadcastAnswer>() { m::wire::BroadcastAnswer { omitted, reason, results } => { let _: u32 = omitted; let _: Option<String> = reason; let _: Vec<m::wire::BroadcastResult> = results; } }
} };
const _: () = { fn check() where m::wire::BroadcastAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::BroadcastResult>() { m::wire::BroadcastResult { server_id, result, error } => { let _: m::ServerId = server_id; let _: Option<m::Json> = result; let _: Option<String> = error; } }
} };
const _: () = { fn check() where m::wire::BroadcastResult: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Call>() { m::wire::Call { service, method, params, timeout, hops, ignored } => { let _: m::ServiceName = service; let _: m::ServiceName = method; let _: m::Json = params; let _: std::time::Duration = timeout; let _: u32 = hops; let _: Option<String> = ignored; } }
} };
const _: () = { fn check() where m::wire::Call: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::CallAnswer>() { m::wire::CallAnswer { served_by, reason, result } => { let _: m::ServerId = served_by; let _: Option<String> = reason; let _: m::Json = result; } }
} };
const _: () = { fn check() where m::wire::CallAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::CloseReason>() {
  m::wire::CloseReason::LineTooLong => { }
  m::wire::CloseReason::LineTooSlow => { }
  m::wire::CloseReason::Http => { }
  m::wire::CloseReason::HeadTooSlow => { }
  m::wire::CloseReason::Tls => { }
 }
} };
const _: () = { fn check() where m::wire::CloseReason: Auto + Clone + Copy + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Command>() {
  m::wire::Command::Found { group_id, group, member } => { let _: m::wire::GroupId = group_id; let _: String = group; let _: m::wire::NewMember = member; }
  m::wire::Command::Admit(f0) => { let _: m::wire::NewMember = f0; }
  m::wire::Command::Move { raft_id, name, address } => { let _: m::wire::RaftId = raft_id; let _: String = name; let _: m::Address = address; }
  m::wire::Command::Remove { raft_id, reason } => { let _: m::wire::RaftId = raft_id; let _: String = reason; }
  m::wire::Command::Settle { raft_ids } => { let _: Vec<m::wire::RaftId> = raft_ids; }
  m::wire::Command::Set { name, value } => { let _: String = name; let _: m::Json = value; }
  m::wire::Command::Acquire { name, holder, ttl, ahead } => { let _: String = name; let _: String = holder; let _: std::time::Duration = ttl; let _: u64 = ahead; }
  m::wire::Command::Release { name, fence } => { let _: String = name; let _: u64 = fence; }
  m::wire::Command::Expire { name, fence } => { let _: String = name; let _: u64 = fence; }
  m::wire::Command::Tick { name, fence, tick, back } => { let _: String = name; let _: u64 = fence; let _: u64 = tick; let _: bool = back; }
  m::wire::Command::Adopt { workers } => { let _: Vec<m::wire::Adoption> = workers; }
  m::wire::Command::Lend(f0) => { let _: m::wire::LentWorker = f0; }
  m::wire::Command::End { loan_id, reason } => { let _: m::wire::LoanId = loan_id; let _: String = reason; }
  m::wire::Command::Recover { group_id, raft_id } => { let _: m::wire::GroupId = group_id; let _: m::wire::RaftId = raft_id; }
 }
} };
const _: () = { fn check() {
 { const fn f(a0: &m::wire::Command) -> &'static str { <m::wire::Command>::word(a0) } }
} };
const _: () = { fn check() {
 { const fn f(a0: &m::wire::Command) -> &'static str { <m::wire::Command>::as_str(a0) } }
 let _: fn(&m::wire::Command, &mut String) = <m::wire::Command>::to_json;
 let _: fn(&str) -> Result<m::wire::Command, String> = <m::wire::Command>::from_json;
} };
const _: () = { fn check() where m::wire::Command: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Control>() { m::wire::Control { action, worker } => { let _: m::wire::ControlAction = action; let _: m::ServerId = worker; } }
} };
const _: () = { fn check() where m::wire::Control: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::ControlAction>() {
  m::wire::ControlAction::Drain => { }
  m::wire::ControlAction::Resume => { }
  m::wire::ControlAction::Release => { }
  m::wire::ControlAction::Check => { }
 }
} };
const _: () = { fn check() {
 let _: [m::wire::ControlAction; 4] = const { <m::wire::ControlAction>::ALL };
 { const fn f(a0: m::wire::ControlAction) -> &'static str { <m::wire::ControlAction>::as_str(a0) } }
 let _: fn(&str) -> Option<m::wire::ControlAction> = <m::wire::ControlAction>::parse;
} };
const _: () = { fn check() where m::wire::ControlAction: Auto + Clone + Copy + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::ControlAnswer>() { m::wire::ControlAnswer { worker, detail, safe, address } => { let _: m::ServerId = worker; let _: String = detail; let _: bool = safe; let _: Option<m::Address> = address; } }
} };
const _: () = { fn check() where m::wire::ControlAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::CopiedSpec>() { m::wire::CopiedSpec { service, method, params, priority, timeout, attempts, age, delay, key, options, .. } => { let _: m::ServiceName = service; let _: m::ServiceName = method; let _: Option<m::Json> = params; let _: u32 = priority; let _: std::time::Duration = timeout; let _: u32 = attempts; let _: std::time::Duration = age; let _: std::time::Duration = delay; let _: Option<String> = key; let _: m::wire::JobOptions = options; } }
} };
const _: () = { fn check() where m::wire::CopiedSpec: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::CopyAnswer>() { m::wire::CopyAnswer { master, session, missing, indirect, refused, .. } => { let _: m::ServerId = master; let _: u64 = session; let _: bool = missing; let _: Vec<m::JobId> = indirect; let _: Option<String> = refused; } }
} };
const _: () = { fn check() where m::wire::CopyAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::CopyRequest>() { m::wire::CopyRequest { master, address, to, session, seq, forget, jobs, .. } => { let _: m::ServerId = master; let _: m::Address = address; let _: m::ServerId = to; let _: u64 = session; let _: u64 = seq; let _: Vec<m::JobId> = forget; let _: Vec<m::wire::JobCopy> = jobs; } }
} };
const _: () = { fn check() where m::wire::CopyRequest: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: std::time::Duration = m::wire::DEFAULT_CALL;
const _: std::time::Duration = m::wire::DEFAULT_LEASE_TTL;
const _: u8 = m::wire::DEFAULT_PRIORITY;
const _: &str = m::wire::DEFAULT_QUEUE;
const _: () = { fn check() {
 match any::<m::wire::Datagram>() {
  m::wire::Datagram::Discovery { worker } => { let _: m::ServerId = worker; }
  m::wire::Datagram::Reply(f0) => { let _: m::wire::MasterOffer = f0; }
  m::wire::Datagram::Find { master } => { let _: Option<m::ServerId> = master; }
  m::wire::Datagram::Found(f0) => { let _: m::wire::MasterOffer = f0; }
 }
} };
const _: () = { fn check() where m::wire::Datagram: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Decision>() { m::wire::Decision { seq, age, about, text } => { let _: u64 = seq; let _: std::time::Duration = age; let _: String = about; let _: String = text; } }
} };
const _: () = { fn check() where m::wire::Decision: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Decoded>() {
  m::wire::Decoded::Message(f0) => { let _: m::wire::Message = f0; }
  m::wire::Decoded::Refused(f0) => { let _: Box<m::wire::Message> = f0; }
  m::wire::Decoded::Stray { line, wrong } => { let _: String = line; let _: Option<&'static str> = wrong; }
  m::wire::Decoded::Ignored { why, line, refusal } => { let _: &'static str = why; let _: String = line; let _: Option<Box<m::wire::Message>> = refusal; }
  m::wire::Decoded::Close(f0) => { let _: m::wire::CloseReason = f0; }
 }
} };
const _: () = { fn check() where m::wire::Decoded: Auto + Clone + Debug + Eq + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::DialectMemory>() { m::wire::DialectMemory { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn(&mut m::wire::DialectMemory, &m::Address, m::settings::Dialect) = <m::wire::DialectMemory>::tell;
 let _: fn(&mut m::wire::DialectMemory, &m::Address, m::settings::Dialect) -> bool = <m::wire::DialectMemory>::learn;
 let _: fn(&m::wire::DialectMemory, &m::Address) -> Option<m::settings::Dialect> = <m::wire::DialectMemory>::get;
 let _: fn(&mut m::wire::DialectMemory, &m::Address) = <m::wire::DialectMemory>::unanswered;
 { fn f<'s>(a0: &'s m::wire::DialectMemory) -> (impl Iterator<Item = (&'s m::Address, m::settings::Dialect)>) { <m::wire::DialectMemory>::known(a0) } }
} };
const _: () = { fn check() where m::wire::DialectMemory: Auto + Clone + Debug + Default {} };
const _: usize = m::wire::ENTRIES_SHOWN;
const _: () = { fn check() {
 match any::<m::wire::Edge>() { m::wire::Edge { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn() -> m::wire::Edge = <m::wire::Edge>::inbound;
 let _: fn(Option<m::settings::Dialect>) -> m::wire::Edge = <m::wire::Edge>::outbound;
 let _: fn(&mut m::wire::Edge, &m::wire::Prepared, &mut &[u8], m::time::Time, &mut Vec<u8>) -> Option<m::wire::Decoded> = <m::wire::Edge>::poll;
 let _: fn(&mut m::wire::Edge, &m::wire::Prepared, m::time::Time, &mut Vec<u8>) -> Option<m::wire::Decoded> = <m::wire::Edge>::finish;
 let _: fn(&m::wire::Edge) -> Option<m::time::Time> = <m::wire::Edge>::deadline;
 let _: fn(&mut m::wire::Edge, &m::wire::Prepared, m::time::Time, &mut Vec<u8>) -> Option<m::wire::Decoded> = <m::wire::Edge>::expire;
 let _: fn(&mut m::wire::Edge, &m::wire::Message, &mut Vec<u8>) = <m::wire::Edge>::render;
 let _: fn(&mut m::wire::Edge) -> u64 = <m::wire::Edge>::take_heartbeats;
 let _: fn(&mut m::wire::Edge) -> u64 = <m::wire::Edge>::take_ignored;
 let _: fn(&m::wire::Edge) -> Option<m::settings::Dialect> = <m::wire::Edge>::spoken;
 let _: fn(&m::wire::Edge) -> usize = <m::wire::Edge>::heap_bytes;
} };
const _: () = { fn check() where m::wire::Edge: Auto {} };
const _: () = { fn check() {
 match any::<m::wire::Elect>() { m::wire::Elect { envelope, kind } => { let _: m::wire::Envelope = envelope; let _: m::wire::ElectKind = kind; } }
} };
const _: () = { fn check() where m::wire::Elect: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::ElectAnswer>() { m::wire::ElectAnswer { server_id, group, group_id, raft_id, state, term, leader, quorum, spare, voters, learners, reason } => { let _: m::ServerId = server_id; let _: String = group; let _: Option<m::wire::GroupId> = group_id; let _: Option<m::wire::RaftId> = raft_id; let _: m::wire::GroupRole = state; let _: u64 = term; let _: Option<m::wire::Member> = leader; let _: bool = quorum; let _: u64 = spare; let _: Vec<m::wire::Member> = voters; let _: Vec<m::wire::Member> = learners; let _: Option<String> = reason; } }
} };
const _: () = { fn check() where m::wire::ElectAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::ElectKind>() {
  m::wire::ElectKind::Vote { pre, last_log_index, last_log_term, commit_index, commit_term, transfer } => { let _: bool = pre; let _: u64 = last_log_index; let _: u64 = last_log_term; let _: u64 = commit_index; let _: u64 = commit_term; let _: bool = transfer; }
  m::wire::ElectKind::Now => { }
 }
} };
const _: () = { fn check() {
 { const fn f(a0: &m::wire::ElectKind) -> &'static str { <m::wire::ElectKind>::word(a0) } }
} };
const _: () = { fn check() where m::wire::ElectKind: Auto + Clone + Copy + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::ElectVote>() { m::wire::ElectVote { pre, envelope, granted, commit_index, commit_term } => { let _: bool = pre; let _: m::wire::Envelope = envelope; let _: bool = granted; let _: u64 = commit_index; let _: u64 = commit_term; } }
} };
const _: () = { fn check() where m::wire::ElectVote: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Envelope>() { m::wire::Envelope { group_id, from, to, term } => { let _: m::wire::GroupId = group_id; let _: m::wire::RaftId = from; let _: m::wire::RaftId = to; let _: u64 = term; } }
} };
const _: () = { fn check() where m::wire::Envelope: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Epoch>() { m::wire::Epoch { generation, counter } => { let _: u64 = generation; let _: u64 = counter; } }
} };
const _: () = { fn check() where m::wire::Epoch: Auto + Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd + std::fmt::Display {} };
const _: () = { fn check() {
 match any::<m::wire::GroupId>() { m::wire::GroupId { .. } => { } }
} };
const _: () = { fn check() {
 { fn f(a0: (impl Into<std::sync::Arc<str>>)) -> Option<m::wire::GroupId> { <m::wire::GroupId>::new(a0) } }
 let _: for<'s> fn(&'s m::wire::GroupId) -> &'s str = <m::wire::GroupId>::as_str;
 let _: for<'s> fn(&'s m::wire::GroupId) -> &'s str = <m::wire::GroupId>::short;
} };
const _: () = { fn check() where m::wire::GroupId: Auto + Clone + Debug + Eq + Hash + Ord + PartialEq + PartialOrd + std::fmt::Display {} };
const _: () = { fn check() {
 match any::<m::wire::GroupPresence>() { m::wire::GroupPresence { group_id, term, leader, founder, sees } => { let _: Option<m::wire::GroupId> = group_id; let _: u64 = term; let _: Option<m::ServerId> = leader; let _: Option<m::ServerId> = founder; let _: u64 = sees; } }
} };
const _: () = { fn check() where m::wire::GroupPresence: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::GroupRole>() {
  m::wire::GroupRole::Leader => { }
  m::wire::GroupRole::Follower => { }
  m::wire::GroupRole::Candidate => { }
  m::wire::GroupRole::Learner => { }
  m::wire::GroupRole::None => { }
 }
} };
const _: () = { fn check() {
 let _: [m::wire::GroupRole; 5] = const { <m::wire::GroupRole>::ALL };
 { const fn f(a0: m::wire::GroupRole) -> &'static str { <m::wire::GroupRole>::as_str(a0) } }
 let _: fn(&str) -> Option<m::wire::GroupRole> = <m::wire::GroupRole>::parse;
} };
const _: () = { fn check() where m::wire::GroupRole: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: std::time::Duration = m::wire::HEAD_DEADLINE;
const _: u32 = m::wire::HISTORY_PAGE;
const _: () = { fn check() {
 match any::<m::wire::Heartbeat>() { m::wire::Heartbeat { sender, presence, listens } => { let _: Option<m::ServerId> = sender; let _: Option<Box<m::wire::Presence>> = presence; let _: Option<Box<(m::ServerId, m::wire::Listens)>> = listens; } }
} };
const _: () = { fn check() where m::wire::Heartbeat: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::HeartbeatAnswer>() { m::wire::HeartbeatAnswer { server_id, presence } => { let _: m::ServerId = server_id; let _: Option<Box<m::wire::Presence>> = presence; } }
} };
const _: () = { fn check() where m::wire::HeartbeatAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::HelloAnswer>() { m::wire::HelloAnswer { presence, version, dialects, line_bytes, secret, uptime, heartbeats, interval, timeout, supervisor, supervisor_reached } => { let _: m::wire::Presence = presence; let _: String = version; let _: Vec<String> = dialects; let _: u64 = line_bytes; let _: bool = secret; let _: std::time::Duration = uptime; let _: u64 = heartbeats; let _: std::time::Duration = interval; let _: std::time::Duration = timeout; let _: Option<m::Address> = supervisor; let _: Option<bool> = supervisor_reached; } }
} };
const _: () = { fn check() where m::wire::HelloAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::HistoryAnswer>() { m::wire::HistoryAnswer { next, unreached, entries } => { let _: Option<m::wire::HistoryCursor> = next; let _: Vec<m::wire::Unreached> = unreached; let _: Vec<m::wire::HistoryEntry> = entries; } }
} };
const _: () = { fn check() where m::wire::HistoryAnswer: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::HistoryCursor>() { m::wire::HistoryCursor { .. } => { } }
} };
const _: () = { fn check() where m::wire::HistoryCursor: Auto + Clone + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::wire::HistoryEntry>() { m::wire::HistoryEntry { kind, state, age, seq, master, master_name, about, loan, service, method, worker, worker_name, detail } => { let _: m::wire::HistoryKind = kind; let _: String = state; let _: std::time::Duration = age; let _: u64 = seq; let _: m::ServerId = master; let _: String = master_name; let _: Option<String> = about; let _: Option<m::wire::LoanId> = loan; let _: Option<m::ServiceName> = service; let _: Option<m::ServiceName> = method; let _: Option<m::ServerId> = worker; let _: Option<String> = worker_name; let _: String = detail; } }
} };
const _: () = { fn check() where m::wire::HistoryEntry: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::HistoryKind>() {
  m::wire::HistoryKind::Job => { }
  m::wire::HistoryKind::Loan => { }
  m::wire::HistoryKind::Election => { }
  m::wire::HistoryKind::Failure => { }
  m::wire::HistoryKind::Event => { }
 }
} };
const _: () = { fn check() {
 let _: [m::wire::HistoryKind; 5] = const { <m::wire::HistoryKind>::ALL };
 { const fn f(a0: m::wire::HistoryKind) -> &'static str { <m::wire::HistoryKind>::as_str(a0) } }
 let _: fn(&str) -> Option<m::wire::HistoryKind> = <m::wire::HistoryKind>::parse;
} };
const _: () = { fn check() where m::wire::HistoryKind: Auto + Clone + Copy + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::HistoryQuery>() { m::wire::HistoryQuery { kind, about, service, worker, state, limit, before, local, since } => { let _: Option<m::wire::HistoryKind> = kind; let _: Option<String> = about; let _: Option<m::ServiceName> = service; let _: Option<String> = worker; let _: Option<&'static str> = state; let _: Option<u32> = limit; let _: Option<m::wire::HistoryCursor> = before; let _: bool = local; let _: Option<u64> = since; } }
} };
const _: () = { fn check() where m::wire::HistoryQuery: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Host>() {
  m::wire::Host::Ip(f0) => { let _: std::net::IpAddr = f0; }
  m::wire::Host::Name(f0) => { let _: String = f0; }
 }
} };
const _: () = { fn check() where m::wire::Host: Auto + Clone + Debug + Eq + Hash + Ord + PartialEq + PartialOrd + std::fmt::Display + std::str::FromStr<Err = m::errors::AddressError> {} };
const _: usize = m::wire::INSTANCES_PAGE;
const _: () = { fn check() {
 match any::<m::wire::Instance>() { m::wire::Instance { server_id, name, place, services } => { let _: m::ServerId = server_id; let _: String = name; let _: m::wire::Place = place; let _: Vec<m::ServiceOffer> = services; } }
} };
const _: () = { fn check() where m::wire::Instance: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: usize = m::wire::JOBS_PAGE;
const _: () = { fn check() {
 match any::<m::wire::JobAnswer>() { m::wire::JobAnswer { task, duplicate, job } => { let _: m::wire::JobTask = task; let _: bool = duplicate; let _: m::JobView = job; } }
} };
const _: () = { fn check() where m::wire::JobAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::JobCopy>() { m::wire::JobCopy { job_id, from_backup, spec, status, attempt, spared, run, result, reason, .. } => { let _: m::JobId = job_id; let _: bool = from_backup; let _: Option<m::wire::CopiedSpec> = spec; let _: m::JobStatus = status; let _: u32 = attempt; let _: u32 = spared; let _: Option<String> = run; let _: Option<m::Json> = result; let _: Option<String> = reason; } }
} };
const _: () = { fn check() where m::wire::JobCopy: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::JobCounts>() { m::wire::JobCounts { delayed, queued, running, ok, nok, cancelled, buried } => { let _: u64 = delayed; let _: u64 = queued; let _: u64 = running; let _: u64 = ok; let _: u64 = nok; let _: u64 = cancelled; let _: u64 = buried; } }
} };
const _: () = { fn check() where m::wire::JobCounts: Auto + Clone + Copy + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::JobOptions>() { m::wire::JobOptions { batch, queue, retry_on_exit, copies, files, .. } => { let _: Option<m::ServiceName> = batch; let _: Option<m::ServiceName> = queue; let _: bool = retry_on_exit; let _: Option<u32> = copies; let _: Option<m::ServiceName> = files; } }
} };
const _: () = { fn check() {
 let _: for<'s> fn(&'s m::wire::JobOptions) -> Option<&'s m::ServiceName> = <m::wire::JobOptions>::named_queue;
} };
const _: () = { fn check() where m::wire::JobOptions: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::JobOrder>() { m::wire::JobOrder { attempt, call, service, method, params, timeout, output } => { let _: m::wire::Attempt = attempt; let _: bool = call; let _: m::ServiceName = service; let _: m::ServiceName = method; let _: m::Json = params; let _: std::time::Duration = timeout; let _: m::settings::Watch = output; } }
} };
const _: () = { fn check() where m::wire::JobOrder: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::JobRecord>() { m::wire::JobRecord { view, result_omitted, params, key, priority, options, worker_name, started, duration, exit, past, .. } => { let _: m::JobView = view; let _: bool = result_omitted; let _: Option<m::Json> = params; let _: Option<String> = key; let _: u32 = priority; let _: m::wire::JobOptions = options; let _: Option<String> = worker_name; let _: Option<std::time::Duration> = started; let _: Option<std::time::Duration> = duration; let _: Option<u32> = exit; let _: Option<String> = past; } }
} };
const _: () = { fn check() where m::wire::JobRecord: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::JobRef>() {
  m::wire::JobRef::Id(f0) => { let _: m::JobId = f0; }
  m::wire::JobRef::Key(f0) => { let _: String = f0; }
 }
} };
const _: () = { fn check() where m::wire::JobRef: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::JobStop>() { m::wire::JobStop { attempt, reason } => { let _: m::wire::Attempt = attempt; let _: String = reason; } }
} };
const _: () = { fn check() where m::wire::JobStop: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::JobTask>() {
  m::wire::JobTask::Submit => { }
  m::wire::JobTask::Result => { }
  m::wire::JobTask::Cancel => { }
  m::wire::JobTask::Bury => { }
  m::wire::JobTask::Kick => { }
 }
} };
const _: () = { fn check() {
 let _: [m::wire::JobTask; 5] = const { <m::wire::JobTask>::ALL };
 { const fn f(a0: m::wire::JobTask) -> &'static str { <m::wire::JobTask>::as_str(a0) } }
 let _: fn(&str) -> Option<m::wire::JobTask> = <m::wire::JobTask>::parse;
} };
const _: () = { fn check() where m::wire::JobTask: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::wire::JobsAnswer>() { m::wire::JobsAnswer { counts, bytes, oldest, max_jobs, max_bytes, durability, disk, jobs, more } => { let _: m::wire::JobCounts = counts; let _: u64 = bytes; let _: Option<std::time::Duration> = oldest; let _: u64 = max_jobs; let _: u64 = max_bytes; let _: m::settings::Durability = durability; let _: Option<String> = disk; let _: Option<Vec<m::JobView>> = jobs; let _: bool = more; } }
} };
const _: () = { fn check() where m::wire::JobsAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: usize = m::wire::LEASES_PAGE;
const _: (std::time::Duration, std::time::Duration) = m::wire::LEASE_TTL;
const _: u64 = m::wire::LEDGER_VERSION;
const _: std::time::Duration = m::wire::LINE_DEADLINE;
const _: usize = m::wire::LOANS_PAGE;
const _: () = { fn check() {
 match any::<m::wire::Learnt>() {
  m::wire::Learnt::Configured => { }
  m::wire::Learnt::Heartbeat => { }
 }
} };
const _: () = { fn check() {
 let _: [m::wire::Learnt; 2] = const { <m::wire::Learnt>::ALL };
 { const fn f(a0: m::wire::Learnt) -> &'static str { <m::wire::Learnt>::as_str(a0) } }
 let _: fn(&str) -> Option<m::wire::Learnt> = <m::wire::Learnt>::parse;
} };
const _: () = { fn check() where m::wire::Learnt: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::wire::Lease>() { m::wire::Lease { name, holder, fence, ttl, tick } => { let _: String = name; let _: Option<String> = holder; let _: u64 = fence; let _: std::time::Duration = ttl; let _: u64 = tick; } }
} };
const _: () = { fn check() where m::wire::Lease: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::LeaseAction>() {
  m::wire::LeaseAction::Acquire { holder, ttl, wait } => { let _: String = holder; let _: std::time::Duration = ttl; let _: std::time::Duration = wait; }
  m::wire::LeaseAction::Renew { holder, fence } => { let _: String = holder; let _: u64 = fence; }
  m::wire::LeaseAction::Release { holder, fence } => { let _: String = holder; let _: u64 = fence; }
  m::wire::LeaseAction::Cancel { holder } => { let _: String = holder; }
  m::wire::LeaseAction::Tick { holder, fence, tick, back } => { let _: String = holder; let _: u64 = fence; let _: u64 = tick; let _: bool = back; }
 }
} };
const _: () = { fn check() {
 { const fn f(a0: &m::wire::LeaseAction) -> &'static str { <m::wire::LeaseAction>::word(a0) } }
} };
const _: () = { fn check() where m::wire::LeaseAction: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::LeaseRequest>() { m::wire::LeaseRequest { name, action } => { let _: String = name; let _: m::wire::LeaseAction = action; } }
} };
const _: () = { fn check() where m::wire::LeaseRequest: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::LeasesAnswer>() { m::wire::LeasesAnswer { index, local, leases, more } => { let _: u64 = index; let _: bool = local; let _: Vec<m::wire::Lease> = leases; let _: bool = more; } }
} };
const _: () = { fn check() where m::wire::LeasesAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::LedgerAnswer>() { m::wire::LedgerAnswer { server_id, group_id, term, applied, committed, last, snapshot, entries } => { let _: m::ServerId = server_id; let _: Option<m::wire::GroupId> = group_id; let _: u64 = term; let _: u64 = applied; let _: u64 = committed; let _: u64 = last; let _: u64 = snapshot; let _: Vec<m::wire::ShownEntry> = entries; } }
} };
const _: () = { fn check() where m::wire::LedgerAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::LedgerEntry>() { m::wire::LedgerEntry { index, term, what } => { let _: u64 = index; let _: u64 = term; let _: m::wire::LedgerItem = what; } }
} };
const _: () = { fn check() {
 let _: fn(&m::wire::LedgerEntry, &mut String) = <m::wire::LedgerEntry>::to_json;
 let _: fn(&str) -> Result<m::wire::LedgerEntry, String> = <m::wire::LedgerEntry>::from_json;
} };
const _: () = { fn check() where m::wire::LedgerEntry: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::LedgerItem>() {
  m::wire::LedgerItem::Empty => { }
  m::wire::LedgerItem::Command(f0) => { let _: Box<m::wire::Command> = f0; }
  m::wire::LedgerItem::Change(f0) => { let _: m::wire::VoterChange = f0; }
 }
} };
const _: () = { fn check() where m::wire::LedgerItem: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::LentWorker>() { m::wire::LentWorker { loan_id, worker, owner, borrower, epoch, lease } => { let _: m::wire::LoanId = loan_id; let _: m::ServerId = worker; let _: m::ServerId = owner; let _: m::ServerId = borrower; let _: m::wire::Epoch = epoch; let _: std::time::Duration = lease; } }
} };
const _: () = { fn check() {
 let _: fn(&m::wire::LentWorker, &mut String) = <m::wire::LentWorker>::to_json;
 let _: fn(&str) -> Result<m::wire::LentWorker, String> = <m::wire::LentWorker>::from_json;
} };
const _: () = { fn check() where m::wire::LentWorker: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Listens>() { m::wire::Listens { host, port } => { let _: Option<m::wire::Host> = host; let _: u16 = port; } }
} };
const _: () = { fn check() where m::wire::Listens: Auto + Clone + Debug + Eq + From<m::Address> + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::LoadAnswer>() { m::wire::LoadAnswer { server_id, load, score, hot, capacity, release, hold, cpu_threshold } => { let _: m::ServerId = server_id; let _: m::wire::LoadReport = load; let _: m::wire::Score = score; let _: bool = hot; let _: u64 = capacity; let _: u64 = release; let _: std::time::Duration = hold; let _: m::settings::Permille = cpu_threshold; } }
} };
const _: () = { fn check() where m::wire::LoadAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::LoadReport>() { m::wire::LoadReport { cpu, memory, pending, running, workers, saturated } => { let _: m::settings::Permille = cpu; let _: m::settings::Permille = memory; let _: u64 = pending; let _: u64 = running; let _: u64 = workers; let _: bool = saturated; } }
} };
const _: () = { fn check() where m::wire::LoadReport: Auto + Clone + Copy + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::LoanAction>() {
  m::wire::LoanAction::Renew { loans } => { let _: Vec<m::wire::LoanId> = loans; }
  m::wire::LoanAction::Recall { loan_id, worker, epoch, grace } => { let _: m::wire::LoanId = loan_id; let _: m::ServerId = worker; let _: m::wire::Epoch = epoch; let _: std::time::Duration = grace; }
  m::wire::LoanAction::Record(f0) => { let _: m::wire::LoanRecord = f0; }
  m::wire::LoanAction::Adopt { master, workers } => { let _: m::ServerId = master; let _: Vec<m::wire::Orphan> = workers; }
 }
} };
const _: () = { fn check() {
 { const fn f(a0: &m::wire::LoanAction) -> &'static str { <m::wire::LoanAction>::word(a0) } }
} };
const _: () = { fn check() where m::wire::LoanAction: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::LoanAnswer>() {
  m::wire::LoanAnswer::Accepted { master, offered, workers, dialect } => { let _: Option<m::ServerId> = master; let _: u32 = offered; let _: Vec<m::wire::OfferedWorker> = workers; let _: Option<m::wire::LoanForm> = dialect; }
  m::wire::LoanAnswer::Rejected { master, reason } => { let _: Option<m::ServerId> = master; let _: String = reason; }
 }
} };
const _: () = { fn check() where m::wire::LoanAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::LoanDone>() { m::wire::LoanDone { action, index, renewed } => { let _: String = action; let _: Option<u64> = index; let _: Vec<(m::wire::LoanId, std::time::Duration)> = renewed; } }
} };
const _: () = { fn check() where m::wire::LoanDone: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::LoanForm>() {
  m::wire::LoanForm::Envelope => { }
  m::wire::LoanForm::UpperEnvelope => { }
  m::wire::LoanForm::Older => { }
  m::wire::LoanForm::Draft => { }
  m::wire::LoanForm::LowerOlder => { }
  m::wire::LoanForm::LowerDraft => { }
 }
} };
const _: () = { fn check() {
 { const fn f(a0: m::wire::LoanForm) -> bool { <m::wire::LoanForm>::is_envelope(a0) } }
} };
const _: () = { fn check() where m::wire::LoanForm: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::wire::LoanId>() { m::wire::LoanId { .. } => { } }
} };
const _: () = { fn check() {
 { fn f(a0: (impl std::convert::AsRef<str>)) -> Option<m::wire::LoanId> { <m::wire::LoanId>::new(a0) } }
 let _: for<'s> fn(&'s m::wire::LoanId) -> &'s str = <m::wire::LoanId>::as_str;
} };
const _: () = { fn check() where m::wire::LoanId: Auto + Clone + Debug + Eq + Hash + Ord + PartialEq + PartialOrd + std::fmt::Display {} };
const _: () = { fn check() {
 match any::<m::wire::LoanRecord>() {
  m::wire::LoanRecord::Lend(f0) => { let _: m::wire::LentWorker = f0; }
  m::wire::LoanRecord::End { loan_id, reason } => { let _: m::wire::LoanId = loan_id; let _: String = reason; }
 }
} };
const _: () = { fn check() {
 { const fn f(a0: &m::wire::LoanRecord) -> &'static str { <m::wire::LoanRecord>::word(a0) } }
} };
const _: () = { fn check() where m::wire::LoanRecord: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::LoanRequest>() { m::wire::LoanRequest { master, name, address, port, load, capacity, needed, dialect, native } => { let _: Option<m::ServerId> = master; let _: Option<String> = name; let _: Option<m::Address> = address; let _: Option<u16> = port; let _: u64 = load; let _: u64 = capacity; let _: u32 = needed; let _: Option<m::wire::LoanForm> = dialect; let _: Option<m::wire::NativeLoanRequest> = native; } }
} };
const _: () = { fn check() where m::wire::LoanRequest: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::LoanState>() {
  m::wire::LoanState::Proposed => { }
  m::wire::LoanState::Moving => { }
  m::wire::LoanState::Active => { }
  m::wire::LoanState::Recalled => { }
  m::wire::LoanState::Returning => { }
  m::wire::LoanState::Ended => { }
 }
} };
const _: () = { fn check() {
 let _: [m::wire::LoanState; 6] = const { <m::wire::LoanState>::ALL };
 { const fn f(a0: m::wire::LoanState) -> &'static str { <m::wire::LoanState>::as_str(a0) } }
 let _: fn(&str) -> Option<m::wire::LoanState> = <m::wire::LoanState>::parse;
} };
const _: () = { fn check() where m::wire::LoanState: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::wire::LoanView>() { m::wire::LoanView { loan_id, worker, out, peer, status, epoch, lease, agreed, age, done, reason } => { let _: m::wire::LoanId = loan_id; let _: m::ServerId = worker; let _: bool = out; let _: String = peer; let _: m::wire::LoanState = status; let _: Option<m::wire::Epoch> = epoch; let _: Option<std::time::Duration> = lease; let _: bool = agreed; let _: std::time::Duration = age; let _: u64 = done; let _: String = reason; } }
} };
const _: () = { fn check() where m::wire::LoanView: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::LoansAnswer>() { m::wire::LoansAnswer { server_id, local, lent, borrowed, asks, loans, more } => { let _: m::ServerId = server_id; let _: u64 = local; let _: u64 = lent; let _: u64 = borrowed; let _: String = asks; let _: Vec<m::wire::LoanView> = loans; let _: bool = more; } }
} };
const _: () = { fn check() where m::wire::LoansAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: usize = m::wire::MAX_ADOPTED;
const _: usize = m::wire::MAX_ADOPTED_WORKERS;
const _: u32 = m::wire::MAX_ATTEMPTS;
const _: std::time::Duration = m::wire::MAX_CALL;
const _: usize = m::wire::MAX_CONTEXT_BYTES;
const _: usize = m::wire::MAX_DATAGRAM_BYTES;
const _: std::time::Duration = m::wire::MAX_DELAY;
const _: usize = m::wire::MAX_DIALECTS;
const _: usize = m::wire::MAX_ENTRY_BYTES;
const _: usize = m::wire::MAX_FAILOVER;
const _: u32 = m::wire::MAX_HOPS;
const _: usize = m::wire::MAX_HOST_BYTES;
const _: usize = m::wire::MAX_ID_BYTES;
const _: usize = m::wire::MAX_JSON_BYTES;
const _: std::time::Duration = m::wire::MAX_LEASE;
const _: usize = m::wire::MAX_LEASES;
const _: std::time::Duration = m::wire::MAX_LEASE_WAIT;
const _: usize = m::wire::MAX_LINE_BYTES;
const _: usize = m::wire::MAX_LOANS;
const _: usize = m::wire::MAX_MEMBERS;
const _: usize = m::wire::MAX_METHODS;
const _: usize = m::wire::MAX_NAME_BYTES;
const _: usize = m::wire::MAX_OUTPUT_BYTES;
const _: u8 = m::wire::MAX_PRIORITY;
const _: usize = m::wire::MAX_QUOTE;
const _: usize = m::wire::MAX_SERVICES;
const _: usize = m::wire::MAX_SETTING_BYTES;
const _: u32 = m::wire::MAX_SLOTS;
const _: usize = m::wire::MAX_SNAPSHOT_BYTES;
const _: u64 = m::wire::MAX_TERM;
const _: usize = m::wire::MAX_VOTERS;
const _: std::time::Duration = m::wire::MAX_WAIT;
const _: u32 = m::wire::MAX_WAITING;
const _: u32 = m::wire::MAX_WORKERS_NEEDED;
const _: () = { fn check() {
 match any::<m::wire::MachineReport>() { m::wire::MachineReport { hostname, uptime, load_1m, load_5m, logical_cores, physical_cores, memory_total, memory_available, disk_total, disk_free } => { let _: String = hostname; let _: std::time::Duration = uptime; let _: u64 = load_1m; let _: u64 = load_5m; let _: u64 = logical_cores; let _: u64 = physical_cores; let _: u64 = memory_total; let _: u64 = memory_available; let _: u64 = disk_total; let _: u64 = disk_free; } }
} };
const _: () = { fn check() where m::wire::MachineReport: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::MasterOffer>() { m::wire::MasterOffer { name, address } => { let _: String = name; let _: m::Address = address; } }
} };
const _: () = { fn check() where m::wire::MasterOffer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::MasterReport>() { m::wire::MasterReport { server_id, cpu, workers, tasks, thresholds, neighbours } => { let _: m::ServerId = server_id; let _: m::settings::Permille = cpu; let _: m::wire::WorkersReport = workers; let _: m::wire::TasksReport = tasks; let _: m::wire::ThresholdsReport = thresholds; let _: Vec<m::wire::NeighbourReport> = neighbours; } }
} };
const _: () = { fn check() where m::wire::MasterReport: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Member>() { m::wire::Member { raft_id, server_id, name, address, status } => { let _: m::wire::RaftId = raft_id; let _: m::ServerId = server_id; let _: String = name; let _: m::Address = address; let _: m::wire::Status = status; } }
} };
const _: () = { fn check() where m::wire::Member: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::MembersAction>() {
  m::wire::MembersAction::Admit(f0) => { let _: Box<m::wire::Admit> = f0; }
  m::wire::MembersAction::Remove { server_id, force } => { let _: m::ServerId = server_id; let _: bool = force; }
  m::wire::MembersAction::Lead { server_id } => { let _: m::ServerId = server_id; }
  m::wire::MembersAction::Leave => { }
  m::wire::MembersAction::Join { target } => { let _: m::Address = target; }
  m::wire::MembersAction::Recover { confirm } => { let _: m::wire::GroupId = confirm; }
 }
} };
const _: () = { fn check() {
 { const fn f(a0: &m::wire::MembersAction) -> &'static str { <m::wire::MembersAction>::word(a0) } }
} };
const _: () = { fn check() where m::wire::MembersAction: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::MembersAnswer>() { m::wire::MembersAnswer { server_id, group, group_id, index, members, more } => { let _: m::ServerId = server_id; let _: String = group; let _: m::wire::GroupId = group_id; let _: u64 = index; let _: Vec<(m::wire::Member, m::wire::Votes)> = members; let _: bool = more; } }
} };
const _: () = { fn check() where m::wire::MembersAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::MembersDone>() { m::wire::MembersDone { action, index, detail } => { let _: String = action; let _: Option<u64> = index; let _: String = detail; } }
} };
const _: () = { fn check() where m::wire::MembersDone: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Message>() { m::wire::Message { id, body } => { let _: Option<m::wire::RequestId> = id; let _: m::wire::Body = body; } }
} };
const _: () = { fn check() {
 let _: fn(m::wire::Body) -> m::wire::Message = <m::wire::Message>::plain;
} };
const _: () = { fn check() where m::wire::Message: Auto + Clone + Debug + Eq + From<m::wire::course::Envelope> + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::MoveKind>() {
  m::wire::MoveKind::Redirect => { }
  m::wire::MoveKind::Return => { }
 }
} };
const _: () = { fn check() where m::wire::MoveKind: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: usize = m::wire::NODES_PAGE;
const _: () = { fn check() {
 match any::<m::wire::NamesQuery>() { m::wire::NamesQuery { name, after } => { let _: Option<m::ServiceName> = name; let _: Option<m::ServiceName> = after; } }
} };
const _: () = { fn check() where m::wire::NamesQuery: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::NativeLoanRequest>() { m::wire::NativeLoanRequest { services, group } => { let _: Vec<m::ServiceName> = services; let _: String = group; } }
} };
const _: () = { fn check() where m::wire::NativeLoanRequest: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::NativeMove>() { m::wire::NativeMove { owner, epoch, loan_id, lease, stay, grace } => { let _: m::ServerId = owner; let _: m::wire::Epoch = epoch; let _: Option<m::wire::LoanId> = loan_id; let _: Option<std::time::Duration> = lease; let _: Option<std::time::Duration> = stay; let _: Option<std::time::Duration> = grace; } }
} };
const _: () = { fn check() where m::wire::NativeMove: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::NativeWorker>() { m::wire::NativeWorker { name, slots, epoch, loan_id, services, jobs } => { let _: String = name; let _: u32 = slots; let _: Option<m::wire::Epoch> = epoch; let _: Option<m::wire::LoanId> = loan_id; let _: Vec<m::ServiceOffer> = services; let _: Vec<m::wire::Attempt> = jobs; } }
} };
const _: () = { fn check() where m::wire::NativeWorker: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::NeighbourReport>() { m::wire::NeighbourReport { server, available, silent } => { let _: String = server; let _: bool = available; let _: Option<std::time::Duration> = silent; } }
} };
const _: () = { fn check() where m::wire::NeighbourReport: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::NewMember>() { m::wire::NewMember { server_id, state_id, name, address } => { let _: m::ServerId = server_id; let _: m::wire::GroupId = state_id; let _: String = name; let _: m::Address = address; } }
} };
const _: () = { fn check() {
 let _: fn(&m::wire::NewMember, &mut String) = <m::wire::NewMember>::to_json;
 let _: fn(&str) -> Result<m::wire::NewMember, String> = <m::wire::NewMember>::from_json;
} };
const _: () = { fn check() where m::wire::NewMember: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::NodesAnswer>() { m::wire::NodesAnswer { server_id, nodes, more } => { let _: m::ServerId = server_id; let _: Vec<m::NodeEntry> = nodes; let _: bool = more; } }
} };
const _: () = { fn check() where m::wire::NodesAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::NodesOffering>() { m::wire::NodesOffering { service, query } => { let _: m::ServiceName = service; let _: m::wire::NodesQuery = query; } }
} };
const _: () = { fn check() where m::wire::NodesOffering: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::NodesQuery>() { m::wire::NodesQuery { server_id, address, name, after } => { let _: Option<m::ServerId> = server_id; let _: Option<m::Address> = address; let _: Option<String> = name; let _: Option<String> = after; } }
} };
const _: () = { fn check() where m::wire::NodesQuery: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: std::time::Duration = m::wire::OBJECT_PAUSE;
const _: () = { fn check() {
 match any::<m::wire::OfferTerms>() { m::wire::OfferTerms { loan_id, epoch, lease, agreed } => { let _: m::wire::LoanId = loan_id; let _: m::wire::Epoch = epoch; let _: std::time::Duration = lease; let _: bool = agreed; } }
} };
const _: () = { fn check() where m::wire::OfferTerms: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::OfferedWorker>() { m::wire::OfferedWorker { worker, address, terms } => { let _: m::ServerId = worker; let _: Option<m::Address> = address; let _: Option<m::wire::OfferTerms> = terms; } }
} };
const _: () = { fn check() where m::wire::OfferedWorker: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Original>() { m::wire::Original { master, address, job_id, age } => { let _: m::ServerId = master; let _: m::Address = address; let _: m::JobId = job_id; let _: std::time::Duration = age; } }
} };
const _: () = { fn check() where m::wire::Original: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Orphan>() { m::wire::Orphan { worker, owner, generation } => { let _: m::ServerId = worker; let _: m::ServerId = owner; let _: u64 = generation; } }
} };
const _: () = { fn check() where m::wire::Orphan: Auto + Clone + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::wire::OutputTaken>() { m::wire::OutputTaken { attempt, through } => { let _: m::wire::Attempt = attempt; let _: u64 = through; } }
} };
const _: () = { fn check() where m::wire::OutputTaken: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Permission>() {
  m::wire::Permission::Public => { }
  m::wire::Permission::Read => { }
  m::wire::Permission::Submit => { }
  m::wire::Permission::Work => { }
  m::wire::Permission::Admin => { }
  m::wire::Permission::Node => { }
 }
} };
const _: () = { fn check() {
 let _: [m::wire::Permission; 6] = const { <m::wire::Permission>::ALL };
 { const fn f(a0: m::wire::Permission) -> &'static str { <m::wire::Permission>::as_str(a0) } }
 let _: fn(&str) -> Option<m::wire::Permission> = <m::wire::Permission>::parse;
} };
const _: () = { fn check() where m::wire::Permission: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::wire::Piggyback>() {
  m::wire::Piggyback::Heartbeat(f0) => { let _: m::ServerId = f0; }
  m::wire::Piggyback::Ack(f0) => { let _: Option<m::Json> = f0; }
  m::wire::Piggyback::Result(f0, f1) => { let _: m::ServerId = f0; let _: m::Json = f1; }
 }
} };
const _: () = { fn check() where m::wire::Piggyback: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() where m::wire::Body: From<m::wire::Piggyback> {} };
const _: () = { fn check() {
 match any::<m::wire::Place>() {
  m::wire::Place::Here => { }
  m::wire::Place::Worker => { }
  m::wire::Place::Peer => { }
 }
} };
const _: () = { fn check() {
 let _: [m::wire::Place; 3] = const { <m::wire::Place>::ALL };
 { const fn f(a0: m::wire::Place) -> &'static str { <m::wire::Place>::as_str(a0) } }
 let _: fn(&str) -> Option<m::wire::Place> = <m::wire::Place>::parse;
} };
const _: () = { fn check() where m::wire::Place: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::wire::Prepared>() { m::wire::Prepared { bare_heartbeat } => { let _: Vec<u8> = bare_heartbeat; } }
} };
const _: () = { fn check() {
 let _: fn(&m::ServerId) -> m::wire::Prepared = <m::wire::Prepared>::new;
} };
const _: () = { fn check() where m::wire::Prepared: Auto + Clone + Debug {} };
const _: () = { fn check() {
 match any::<m::wire::Presence>() { m::wire::Presence { server_id, name, address, role, group, group_presence, load, services } => { let _: m::ServerId = server_id; let _: String = name; let _: m::Address = address; let _: m::settings::Role = role; let _: String = group; let _: m::wire::GroupPresence = group_presence; let _: m::wire::LoadReport = load; let _: Vec<m::ServiceOffer> = services; } }
} };
const _: () = { fn check() where m::wire::Presence: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Proof>() {
  m::wire::Proof::Challenge { server_id, group_id, raft_id, run, challenge, ledger } => { let _: m::ServerId = server_id; let _: m::wire::GroupId = group_id; let _: m::wire::RaftId = raft_id; let _: String = run; let _: String = challenge; let _: u64 = ledger; }
  m::wire::Proof::Counter { server_id, group_id, raft_id, run, challenge, proof, ledger, refuses } => { let _: m::ServerId = server_id; let _: m::wire::GroupId = group_id; let _: m::wire::RaftId = raft_id; let _: String = run; let _: String = challenge; let _: String = proof; let _: u64 = ledger; let _: Option<m::wire::Refuses> = refuses; }
  m::wire::Proof::Response { proof } => { let _: String = proof; }
  m::wire::Proof::Proved => { }
 }
} };
const _: () = { fn check() {
 { const fn f(a0: &m::wire::Proof) -> &'static str { <m::wire::Proof>::word(a0) } }
} };
const _: () = { fn check() where m::wire::Proof: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::QueueView>() { m::wire::QueueView { name, share, counts, .. } => { let _: m::ServiceName = name; let _: m::wire::Share = share; let _: m::wire::JobCounts = counts; } }
} };
const _: () = { fn check() where m::wire::QueueView: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::QueuesAnswer>() { m::wire::QueuesAnswer { queues, more } => { let _: Vec<m::wire::QueueView> = queues; let _: bool = more; } }
} };
const _: () = { fn check() where m::wire::QueuesAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: std::time::Duration = m::wire::REGISTER_WAIT;
const _: () = { fn check() {
 match any::<m::wire::RaftId>() { m::wire::RaftId(f0) => { let _: u64 = f0; } }
} };
const _: () = { fn check() where m::wire::RaftId: Auto + Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd + std::fmt::Display {} };
const _: () = { fn check() {
 match any::<m::wire::RecordsAnswer>() { m::wire::RecordsAnswer { jobs, more } => { let _: Vec<m::wire::JobRecord> = jobs; let _: bool = more; } }
} };
const _: () = { fn check() where m::wire::RecordsAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::RecordsQuery>() { m::wire::RecordsQuery { status, service, batch, queue, worker, max_age, min_age, after, .. } => { let _: Option<m::JobStatus> = status; let _: Option<m::ServiceName> = service; let _: Option<m::ServiceName> = batch; let _: Option<m::ServiceName> = queue; let _: Option<String> = worker; let _: Option<std::time::Duration> = max_age; let _: Option<std::time::Duration> = min_age; let _: Option<m::JobId> = after; } }
} };
const _: () = { fn check() where m::wire::RecordsQuery: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Redirect>() { m::wire::Redirect { task, target, hops, reason } => { let _: String = task; let _: m::Address = target; let _: u32 = hops; let _: String = reason; } }
} };
const _: () = { fn check() where m::wire::Redirect: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Refuses>() {
  m::wire::Refuses::Gone => { }
  m::wire::Refuses::Twins => { }
 }
} };
const _: () = { fn check() {
 let _: [m::wire::Refuses; 2] = const { <m::wire::Refuses>::ALL };
 { const fn f(a0: m::wire::Refuses) -> &'static str { <m::wire::Refuses>::as_str(a0) } }
 let _: fn(&str) -> Option<m::wire::Refuses> = <m::wire::Refuses>::parse;
} };
const _: () = { fn check() where m::wire::Refuses: Auto + Clone + Copy + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Registration>() { m::wire::Registration { worker, home, owner, listens, wants_ack } => { let _: m::ServerId = worker; let _: Option<m::Address> = home; let _: Option<String> = owner; let _: Option<m::Address> = listens; let _: bool = wants_ack; } }
} };
const _: () = { fn check() where m::wire::Registration: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Release>() { m::wire::Release { master, workers } => { let _: Option<m::ServerId> = master; let _: Vec<m::ServerId> = workers; } }
} };
const _: () = { fn check() where m::wire::Release: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::ReleaseAnswer>() { m::wire::ReleaseAnswer { master, workers, completed } => { let _: Option<m::ServerId> = master; let _: Vec<m::ServerId> = workers; let _: bool = completed; } }
} };
const _: () = { fn check() where m::wire::ReleaseAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Report>() { m::wire::Report { master, machine, taken, message_id } => { let _: m::wire::MasterReport = master; let _: m::wire::MachineReport = machine; let _: std::time::Duration = taken; let _: uuid::Uuid = message_id; } }
} };
const _: () = { fn check() where m::wire::Report: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::RequestId>() { m::wire::RequestId { .. } => { } }
} };
const _: () = { fn check() {
 { fn f(a0: (impl std::convert::AsRef<str>)) -> Option<m::wire::RequestId> { <m::wire::RequestId>::new(a0) } }
 let _: for<'s> fn(&'s m::wire::RequestId) -> &'s str = <m::wire::RequestId>::as_str;
} };
const _: () = { fn check() where m::wire::RequestId: Auto + Clone + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::wire::ResultQuery>() { m::wire::ResultQuery { job, wait, output } => { let _: m::wire::JobRef = job; let _: Option<std::time::Duration> = wait; let _: m::settings::Watch = output; } }
} };
const _: () = { fn check() where m::wire::ResultQuery: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Returned>() { m::wire::Returned { worker, loan_id } => { let _: m::ServerId = worker; let _: Option<m::wire::LoanId> = loan_id; } }
} };
const _: () = { fn check() where m::wire::Returned: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: &str = m::wire::SHARE_PREFIX;
const _: std::time::Duration = m::wire::SILENCE_ENDS_LINE;
const _: () = { fn check() {
 match any::<m::wire::Score>() { m::wire::Score(f0) => { let _: u64 = f0; } }
} };
const _: () = { fn check() {
 let _: fn(m::settings::Permille, std::time::Duration) -> m::wire::Score = <m::wire::Score>::of;
} };
const _: () = { fn check() where m::wire::Score: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::wire::ServiceStats>() { m::wire::ServiceStats { name, waiting, running, failed } => { let _: String = name; let _: u64 = waiting; let _: u64 = running; let _: u64 = failed; } }
} };
const _: () = { fn check() where m::wire::ServiceStats: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Session>() { m::wire::Session { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn() -> m::wire::Session = <m::wire::Session>::accepted;
 let _: fn(Option<m::settings::Dialect>) -> m::wire::Session = <m::wire::Session>::opened;
 let _: fn(&mut m::wire::Session, &m::wire::Prepared, &mut &[u8], m::time::Time, &mut Vec<u8>) -> Option<m::wire::Decoded> = <m::wire::Session>::poll;
 let _: fn(&mut m::wire::Session, &m::wire::Prepared, m::time::Time, &mut Vec<u8>) -> Option<m::wire::Decoded> = <m::wire::Session>::expire;
 let _: fn(&mut m::wire::Session, &m::wire::Prepared, m::time::Time, &mut Vec<u8>) -> Option<m::wire::Decoded> = <m::wire::Session>::finish;
 let _: fn(&m::wire::Session) -> Option<m::time::Time> = <m::wire::Session>::deadline;
 let _: fn(&mut m::wire::Session, &m::wire::Message) -> Option<m::wire::Turn> = <m::wire::Session>::take_turn;
 let _: fn(&mut m::wire::Session, m::wire::Turn, Option<&m::wire::Message>, &mut Vec<u8>) = <m::wire::Session>::answer;
 let _: fn(&mut m::wire::Session, m::wire::Turn, &mut Vec<u8>) = <m::wire::Session>::postpone;
 let _: fn(&mut m::wire::Session, &m::wire::Message, &mut Vec<u8>) = <m::wire::Session>::send;
 let _: fn(&m::wire::Session) -> bool = <m::wire::Session>::is_waiting;
 let _: fn(&m::wire::Session) -> bool = <m::wire::Session>::is_full;
 let _: fn(&mut m::wire::Session) -> u64 = <m::wire::Session>::take_heartbeats;
 let _: fn(&m::wire::Session) -> Option<m::settings::Dialect> = <m::wire::Session>::spoken;
 let _: fn(&m::wire::Session) -> usize = <m::wire::Session>::heap_bytes;
} };
const _: () = { fn check() where m::wire::Session: Auto {} };
const _: () = { fn check() {
 match any::<m::wire::Setting>() { m::wire::Setting { name, value, index } => { let _: String = name; let _: Option<m::Json> = value; let _: u64 = index; } }
} };
const _: () = { fn check() where m::wire::Setting: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::SettingName>() {
  m::wire::SettingName::Cap => { }
  m::wire::SettingName::Capacity => { }
  m::wire::SettingName::Cooldown => { }
  m::wire::SettingName::CpuThreshold => { }
  m::wire::SettingName::Forget => { }
  m::wire::SettingName::Grace => { }
  m::wire::SettingName::Hold => { }
  m::wire::SettingName::Keep => { }
  m::wire::SettingName::Lease => { }
  m::wire::SettingName::Lend => { }
  m::wire::SettingName::Release => { }
 }
} };
const _: () = { fn check() {
 let _: [m::wire::SettingName; 11] = const { <m::wire::SettingName>::ALL };
 { const fn f(a0: m::wire::SettingName) -> &'static str { <m::wire::SettingName>::about(a0) } }
} };
const _: () = { fn check() {
 { const fn f(a0: m::wire::SettingName) -> &'static str { <m::wire::SettingName>::as_str(a0) } }
 let _: fn(&str) -> Option<m::wire::SettingName> = <m::wire::SettingName>::parse;
 { const fn f(a0: m::wire::SettingName) -> &'static str { <m::wire::SettingName>::unit(a0) } }
 let _: fn(m::wire::SettingName) -> String = <m::wire::SettingName>::expected;
 let _: fn(m::wire::SettingName, &m::Json) -> Result<u64, String> = <m::wire::SettingName>::read;
 let _: fn(m::wire::SettingName, &str) -> Option<m::Json> = <m::wire::SettingName>::with_unit;
 let _: fn(m::wire::SettingName, &m::Json) -> String = <m::wire::SettingName>::shown;
 let _: fn(m::wire::SettingName, u64) -> m::Json = <m::wire::SettingName>::value;
 let _: fn() -> String = <m::wire::SettingName>::known;
} };
const _: () = { fn check() where m::wire::SettingName: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd + std::fmt::Display {} };
const _: () = { fn check() {
 match any::<m::wire::SettingsAnswer>() { m::wire::SettingsAnswer { index, local, settings } => { let _: u64 = index; let _: bool = local; let _: Vec<m::wire::Setting> = settings; } }
} };
const _: () = { fn check() where m::wire::SettingsAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::SettingsQuery>() { m::wire::SettingsQuery { name, value, local } => { let _: Option<String> = name; let _: Option<m::Json> = value; let _: bool = local; } }
} };
const _: () = { fn check() where m::wire::SettingsQuery: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Share>() { m::wire::Share { weight, limit } => { let _: u8 = weight; let _: Option<u64> = limit; } }
} };
const _: () = { fn check() {
 let _: fn(&[u8]) -> Option<m::wire::Share> = <m::wire::Share>::parse;
} };
const _: () = { fn check() where m::wire::Share: Auto + Clone + Copy + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::ShownEntry>() { m::wire::ShownEntry { index, term, words } => { let _: u64 = index; let _: u64 = term; let _: String = words; } }
} };
const _: () = { fn check() where m::wire::ShownEntry: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::SnapshotHead>() { m::wire::SnapshotHead { index, term, members } => { let _: u64 = index; let _: u64 = term; let _: m::wire::VoterSets = members; } }
} };
const _: () = { fn check() where m::wire::SnapshotHead: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::StatsAnswer>() { m::wire::StatsAnswer { oldest, ended, services } => { let _: Option<std::time::Duration> = oldest; let _: Vec<u64> = ended; let _: Vec<m::wire::ServiceStats> = services; } }
} };
const _: () = { fn check() where m::wire::StatsAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Status>() {
  m::wire::Status::Unknown => { }
  m::wire::Status::Alive => { }
  m::wire::Status::Timeout => { }
  m::wire::Status::Left => { }
 }
} };
const _: () = { fn check() {
 let _: [m::wire::Status; 4] = const { <m::wire::Status>::ALL };
 { const fn f(a0: m::wire::Status) -> &'static str { <m::wire::Status>::as_str(a0) } }
 let _: fn(&str) -> Option<m::wire::Status> = <m::wire::Status>::parse;
} };
const _: () = { fn check() where m::wire::Status: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::wire::StatusAck>() { m::wire::StatusAck { worker, attempt } => { let _: Option<m::ServerId> = worker; let _: Option<m::wire::Attempt> = attempt; } }
} };
const _: () = { fn check() where m::wire::StatusAck: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::StoredOptions>() { m::wire::StoredOptions { options, original, .. } => { let _: m::wire::JobOptions = options; let _: Option<m::wire::Original> = original; } }
} };
const _: () = { fn check() where m::wire::StoredOptions: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::SubmitWith>() { m::wire::SubmitWith { submit, options } => { let _: m::Submit = submit; let _: m::wire::JobOptions = options; } }
} };
const _: () = { fn check() where m::wire::SubmitWith: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::TasksReport>() { m::wire::TasksReport { pending, running, completed, failed, oldest } => { let _: u64 = pending; let _: u64 = running; let _: u64 = completed; let _: u64 = failed; let _: std::time::Duration = oldest; } }
} };
const _: () = { fn check() where m::wire::TasksReport: Auto + Clone + Copy + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Terms>() { m::wire::Terms { owner, owner_address, epoch, loan_id, lease } => { let _: m::ServerId = owner; let _: Option<m::Address> = owner_address; let _: m::wire::Epoch = epoch; let _: Option<m::wire::LoanId> = loan_id; let _: Option<std::time::Duration> = lease; } }
} };
const _: () = { fn check() where m::wire::Terms: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::ThresholdsReport>() { m::wire::ThresholdsReport { max_tasks, release_tasks, warn_cpu, warn_memory } => { let _: u64 = max_tasks; let _: u64 = release_tasks; let _: m::settings::Permille = warn_cpu; let _: m::settings::Permille = warn_memory; } }
} };
const _: () = { fn check() where m::wire::ThresholdsReport: Auto + Clone + Copy + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Turn>() { m::wire::Turn { .. } => { } }
} };
const _: () = { fn check() {
 let _: m::wire::Turn = const { <m::wire::Turn>::ANY };
 { const fn f(a0: u64) -> Option<m::wire::Turn> { <m::wire::Turn>::new(a0) } }
 { const fn f(a0: m::wire::Turn) -> u64 { <m::wire::Turn>::number(a0) } }
} };
const _: () = { fn check() where m::wire::Turn: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::wire::Undecodable>() {
  m::wire::Undecodable::Noise => { }
  m::wire::Undecodable::Bad(f0) => { let _: String = f0; }
 }
} };
const _: () = { fn check() where m::wire::Undecodable: Auto + Clone + Debug + Eq + PartialEq + std::error::Error + std::fmt::Display {} };
const _: () = { fn check() {
 match any::<m::wire::Undecoded>() {
  m::wire::Undecoded::Refused(f0) => { let _: Box<m::wire::Message> = f0; }
  m::wire::Undecoded::Ignored => { }
 }
} };
const _: () = { fn check() where m::wire::Undecoded: Auto + Clone + Debug + Eq + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Unreached>() { m::wire::Unreached { name, address, reason } => { let _: String = name; let _: m::Address = address; let _: String = reason; } }
} };
const _: () = { fn check() where m::wire::Unreached: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::VoterChange>() { m::wire::VoterChange { add_voters, add_learners, remove } => { let _: Vec<m::wire::RaftId> = add_voters; let _: Vec<m::wire::RaftId> = add_learners; let _: Vec<m::wire::RaftId> = remove; } }
} };
const _: () = { fn check() {
 let _: fn(&m::wire::VoterChange, &mut String) = <m::wire::VoterChange>::to_json;
 let _: fn(&str) -> Result<m::wire::VoterChange, String> = <m::wire::VoterChange>::from_json;
} };
const _: () = { fn check() where m::wire::VoterChange: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::VoterSets>() { m::wire::VoterSets { voters, learners, voters_outgoing, learners_next, auto_leave } => { let _: Vec<m::wire::RaftId> = voters; let _: Vec<m::wire::RaftId> = learners; let _: Vec<m::wire::RaftId> = voters_outgoing; let _: Vec<m::wire::RaftId> = learners_next; let _: bool = auto_leave; } }
} };
const _: () = { fn check() {
 let _: fn(&m::wire::VoterSets, &mut String) = <m::wire::VoterSets>::to_json;
 let _: fn(&str) -> Result<m::wire::VoterSets, String> = <m::wire::VoterSets>::from_json;
} };
const _: () = { fn check() where m::wire::VoterSets: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::Votes>() {
  m::wire::Votes::Voter => { }
  m::wire::Votes::Learner => { }
 }
} };
const _: () = { fn check() {
 let _: [m::wire::Votes; 2] = const { <m::wire::Votes>::ALL };
 { const fn f(a0: m::wire::Votes) -> &'static str { <m::wire::Votes>::as_str(a0) } }
 let _: fn(&str) -> Option<m::wire::Votes> = <m::wire::Votes>::parse;
} };
const _: () = { fn check() where m::wire::Votes: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: usize = m::wire::WHY_PAGE;
const _: usize = m::wire::WORKERS_PAGE;
const _: () = { fn check() {
 match any::<m::wire::WhyAnswer>() { m::wire::WhyAnswer { server_id, why, decisions, more } => { let _: m::ServerId = server_id; let _: Option<String> = why; let _: Vec<m::wire::Decision> = decisions; let _: bool = more; } }
} };
const _: () = { fn check() where m::wire::WhyAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::WhyQuery>() {
  m::wire::WhyQuery::Job(f0) => { let _: m::wire::JobRef = f0; }
  m::wire::WhyQuery::Worker(f0) => { let _: m::ServerId = f0; }
  m::wire::WhyQuery::Peer(f0) => { let _: String = f0; }
  m::wire::WhyQuery::Loan(f0) => { let _: m::wire::LoanId = f0; }
  m::wire::WhyQuery::Latest { before } => { let _: Option<u64> = before; }
 }
} };
const _: () = { fn check() where m::wire::WhyQuery: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::WorkerAlive>() { m::wire::WorkerAlive { worker, owner, listens, native } => { let _: m::ServerId = worker; let _: Option<String> = owner; let _: Option<m::wire::Listens> = listens; let _: Option<Box<m::wire::NativeWorker>> = native; } }
} };
const _: () = { fn check() where m::wire::WorkerAlive: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::WorkerMove>() { m::wire::WorkerMove { kind, target, target_id, target_name, dialect, registers, native } => { let _: m::wire::MoveKind = kind; let _: Option<m::Address> = target; let _: Option<m::ServerId> = target_id; let _: Option<String> = target_name; let _: Option<m::wire::LoanForm> = dialect; let _: bool = registers; let _: Option<m::wire::NativeMove> = native; } }
} };
const _: () = { fn check() where m::wire::WorkerMove: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::WorkerState>() {
  m::wire::WorkerState::Idle => { }
  m::wire::WorkerState::Busy => { }
  m::wire::WorkerState::Draining => { }
  m::wire::WorkerState::Quarantined => { }
  m::wire::WorkerState::Away => { }
 }
} };
const _: () = { fn check() {
 let _: [m::wire::WorkerState; 5] = const { <m::wire::WorkerState>::ALL };
 { const fn f(a0: m::wire::WorkerState) -> &'static str { <m::wire::WorkerState>::as_str(a0) } }
 let _: fn(&str) -> Option<m::wire::WorkerState> = <m::wire::WorkerState>::parse;
} };
const _: () = { fn check() where m::wire::WorkerState: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::wire::WorkerStatus>() { m::wire::WorkerStatus { worker, attempt, ok, result, detail, retry } => { let _: Option<m::ServerId> = worker; let _: Option<m::wire::Attempt> = attempt; let _: bool = ok; let _: Option<m::Json> = result; let _: Option<String> = detail; let _: bool = retry; } }
} };
const _: () = { fn check() where m::wire::WorkerStatus: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::WorkerView>() { m::wire::WorkerView { worker, name, status, native, owner, slots, running, done, failed, services, last_seen, reason } => { let _: m::ServerId = worker; let _: String = name; let _: m::wire::WorkerState = status; let _: bool = native; let _: Option<String> = owner; let _: u32 = slots; let _: u32 = running; let _: u64 = done; let _: u64 = failed; let _: Vec<m::ServiceName> = services; let _: std::time::Duration = last_seen; let _: String = reason; } }
} };
const _: () = { fn check() where m::wire::WorkerView: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::WorkerWelcome>() { m::wire::WorkerWelcome { server_id, name, timeout, terms, open, failover, drop } => { let _: m::ServerId = server_id; let _: String = name; let _: std::time::Duration = timeout; let _: Option<Box<m::wire::Terms>> = terms; let _: Option<bool> = open; let _: Vec<m::Address> = failover; let _: Vec<m::wire::Attempt> = drop; } }
} };
const _: () = { fn check() where m::wire::WorkerWelcome: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::WorkersAnswer>() { m::wire::WorkersAnswer { server_id, workers, more } => { let _: m::ServerId = server_id; let _: Vec<m::wire::WorkerView> = workers; let _: bool = more; } }
} };
const _: () = { fn check() where m::wire::WorkersAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::WorkersReport>() { m::wire::WorkersReport { registered, utilization, alive, idle, failed, home, available, away_from_home } => { let _: u64 = registered; let _: m::settings::Permille = utilization; let _: u64 = alive; let _: u64 = idle; let _: u64 = failed; let _: u64 = home; let _: u64 = available; let _: Vec<m::wire::BorrowedWorker> = away_from_home; } }
} };
const _: () = { fn check() where m::wire::WorkersReport: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
use m::wire::course as _;
const _: () = { fn check() {
 match any::<m::wire::course::Assignment>() { m::wire::course::Assignment { task_id, task_label, attempt_id, task_kind, parameters, assignment_epoch, loan_id } => { let _: String = task_id; let _: String = task_label; let _: String = attempt_id; let _: String = task_kind; let _: serde_json::Value = parameters; let _: u64 = assignment_epoch; let _: Option<uuid::Uuid> = loan_id; } }
} };
const _: () = { fn check<'de>() {
 fn need<'de>() where m::wire::course::Assignment: serde::de::Deserialize<'de> {} need();
} };
const _: () = { fn check() where m::wire::course::Assignment: Auto + Clone + Debug + Eq + Hash + PartialEq + serde::ser::Serialize {} };
const _: () = { fn check() {
 match any::<m::wire::course::Envelope>() { m::wire::course::Envelope { message_id, request_id, timestamp_ms, source, destination, payload, digest } => { let _: uuid::Uuid = message_id; let _: uuid::Uuid = request_id; let _: u64 = timestamp_ms; let _: m::wire::course::Party = source; let _: m::wire::course::Party = destination; let _: m::wire::course::Payload = payload; let _: uuid::Uuid = digest; } }
} };
const _: () = { fn check() {
 let _: fn(&[u8]) -> m::wire::course::Envelope = <m::wire::course::Envelope>::decode;
 let _: fn(&m::wire::course::Envelope) -> String = <m::wire::course::Envelope>::line;
} };
const _: () = { fn check() where m::wire::course::Envelope: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() where m::wire::Message: From<m::wire::course::Envelope> {} };
const _: () = { fn check() {
 match any::<m::wire::course::Loan>() { m::wire::course::Loan { loan_id, loan_label, worker, home_master, target_master, assignment_epoch } => { let _: uuid::Uuid = loan_id; let _: String = loan_label; let _: m::wire::course::Party = worker; let _: m::wire::course::Master = home_master; let _: m::wire::course::Master = target_master; let _: u64 = assignment_epoch; } }
} };
const _: () = { fn check() {
 let _: fn(&m::wire::course::Loan) -> m::wire::LoanId = <m::wire::course::Loan>::id;
} };
const _: () = { fn check<'de>() {
 fn need<'de>() where m::wire::course::Loan: serde::de::Deserialize<'de> {} need();
} };
const _: () = { fn check() where m::wire::course::Loan: Auto + Clone + Debug + Eq + Hash + PartialEq + serde::ser::Serialize {} };
const _: () = { fn check() {
 match any::<m::wire::course::LoanState>() {
  m::wire::course::LoanState::Offered => { }
  m::wire::course::LoanState::Committed => { }
  m::wire::course::LoanState::WaitingWorker => { }
  m::wire::course::LoanState::Active => { }
  m::wire::course::LoanState::Returning => { }
  m::wire::course::LoanState::Closed => { }
  m::wire::course::LoanState::Cancelled => { }
  m::wire::course::LoanState::Expired => { }
  m::wire::course::LoanState::Unknown => { }
 }
} };
const _: () = { fn check() {
 let _: fn(m::wire::course::LoanState) -> bool = <m::wire::course::LoanState>::is_open;
} };
const _: () = { fn check<'de>() {
 fn need<'de>() where m::wire::course::LoanState: serde::de::Deserialize<'de> {} need();
} };
const _: () = { fn check() where m::wire::course::LoanState: Auto + Clone + Copy + Debug + Eq + Hash + PartialEq + serde::ser::Serialize {} };
const _: () = { fn check() {
 match any::<m::wire::course::Master>() { m::wire::course::Master { party, host, port } => { let _: m::wire::course::Party = party; let _: String = host; let _: u16 = port; } }
} };
const _: () = { fn check() {
 let _: fn(&m::wire::course::Master) -> m::Address = <m::wire::course::Master>::address;
} };
const _: () = { fn check<'de>() {
 fn need<'de>() where m::wire::course::Master: serde::de::Deserialize<'de> {} need();
} };
const _: () = { fn check() where m::wire::course::Master: Auto + Clone + Debug + Eq + Hash + PartialEq + serde::ser::Serialize + std::fmt::Display {} };
const _: () = { fn check() {
 match any::<m::wire::course::Party>() { m::wire::course::Party { group_label, node_id, node_label, node_role } => { let _: String = group_label; let _: uuid::Uuid = node_id; let _: String = node_label; let _: m::wire::course::Role = node_role; } }
} };
const _: () = { fn check() {
 let _: fn() -> m::wire::course::Party = <m::wire::course::Party>::unknown;
 let _: fn() -> m::wire::course::Party = <m::wire::course::Party>::collector;
 let _: fn(uuid::Uuid, &str) -> Option<m::wire::course::Party> = <m::wire::course::Party>::labelled;
 let _: fn(&m::ServerId, &str) -> m::wire::course::Party = <m::wire::course::Party>::master;
 let _: fn(&m::wire::course::Party, &m::ServerId, &str, u8) -> m::wire::course::Party = <m::wire::course::Party>::worker;
 let _: fn(&m::wire::course::Party) -> m::ServerId = <m::wire::course::Party>::server_id;
 let _: fn(m::wire::course::Party, &m::Address) -> m::wire::course::Master = <m::wire::course::Party>::at;
} };
const _: () = { fn check<'de>() {
 fn need<'de>() where m::wire::course::Party: serde::de::Deserialize<'de> {} need();
} };
const _: () = { fn check() where m::wire::course::Party: Auto + Clone + Debug + Eq + Hash + PartialEq + serde::ser::Serialize + std::fmt::Display {} };
const _: () = { fn check() {
 match any::<m::wire::course::Payload>() {
  m::wire::course::Payload::Register { home_master, assignment_epoch, loan_id } => { let _: m::wire::course::Master = home_master; let _: u64 = assignment_epoch; let _: Option<uuid::Uuid> = loan_id; }
  m::wire::course::Payload::RegisterGuest { loan } => { let _: Box<m::wire::course::Loan> = loan; }
  m::wire::course::Payload::Registered { accepted, assignment_epoch, reason } => { let _: bool = accepted; let _: u64 = assignment_epoch; let _: Option<String> = reason; }
  m::wire::course::Payload::Heartbeat { sequence, assignment_epoch } => { let _: u64 = sequence; let _: u64 = assignment_epoch; }
  m::wire::course::Payload::HeartbeatAck { sequence, status } => { let _: u64 = sequence; let _: String = status; }
  m::wire::course::Payload::Submit { task_id, task_kind, parameters } => { let _: String = task_id; let _: String = task_kind; let _: serde_json::Value = parameters; }
  m::wire::course::Payload::Submitted { task_id, task_label, accepted, reason } => { let _: String = task_id; let _: String = task_label; let _: bool = accepted; let _: Option<String> = reason; }
  m::wire::course::Payload::TaskRequest { assignment_epoch, loan_id } => { let _: u64 = assignment_epoch; let _: Option<uuid::Uuid> = loan_id; }
  m::wire::course::Payload::Assignment(f0) => { let _: m::wire::course::Assignment = f0; }
  m::wire::course::Payload::NoTask { retry_after_ms } => { let _: u64 = retry_after_ms; }
  m::wire::course::Payload::Result(f0) => { let _: m::wire::course::TaskResult = f0; }
  m::wire::course::Payload::TaskAck { task_id, attempt_id, accepted, reason } => { let _: String = task_id; let _: String = attempt_id; let _: bool = accepted; let _: Option<String> = reason; }
  m::wire::course::Payload::RequestHelp { requester_master, workers_needed, tasks_pending } => { let _: m::wire::course::Master = requester_master; let _: u32 = workers_needed; let _: u64 = tasks_pending; }
  m::wire::course::Payload::Offer { loan, reservation_timeout_ms } => { let _: Box<m::wire::course::Loan> = loan; let _: u64 = reservation_timeout_ms; }
  m::wire::course::Payload::Rejected { reason } => { let _: String = reason; }
  m::wire::course::Payload::Confirm { loan_id, assignment_epoch } => { let _: uuid::Uuid = loan_id; let _: u64 = assignment_epoch; }
  m::wire::course::Payload::Committed { loan, loan_state } => { let _: Box<m::wire::course::Loan> = loan; let _: m::wire::course::LoanState = loan_state; }
  m::wire::course::Payload::Redirect { loan } => { let _: Box<m::wire::course::Loan> = loan; }
  m::wire::course::Payload::Release { loan_id, assignment_epoch, reason } => { let _: uuid::Uuid = loan_id; let _: u64 = assignment_epoch; let _: String = reason; }
  m::wire::course::Payload::Returned { loan_id, loan_label, worker, assignment_epoch, loan_state } => { let _: uuid::Uuid = loan_id; let _: String = loan_label; let _: m::wire::course::Party = worker; let _: u64 = assignment_epoch; let _: m::wire::course::LoanState = loan_state; }
  m::wire::course::Payload::ReturnAck { loan_id, loan_state } => { let _: uuid::Uuid = loan_id; let _: m::wire::course::LoanState = loan_state; }
  m::wire::course::Payload::GetStatus { loan_id } => { let _: uuid::Uuid = loan_id; }
  m::wire::course::Payload::Cancel { loan_id } => { let _: uuid::Uuid = loan_id; }
  m::wire::course::Payload::Status { loan_id, loan_state, loan } => { let _: uuid::Uuid = loan_id; let _: m::wire::course::LoanState = loan_state; let _: Option<Box<m::wire::course::Loan>> = loan; }
  m::wire::course::Payload::Report(f0) => { let _: serde_json::Value = f0; }
  m::wire::course::Payload::Error { error_code, error_message } => { let _: String = error_code; let _: String = error_message; }
  m::wire::course::Payload::Unreadable { code, detail, is_error } => { let _: String = code; let _: String = detail; let _: bool = is_error; }
 }
} };
const _: () = { fn check() {
 let _: &[&str] = const { <m::wire::course::Payload>::KINDS };
 let _: fn(&m::wire::course::Payload) -> &'static str = <m::wire::course::Payload>::kind;
} };
const _: () = { fn check() {
 let _: fn(&str, &str) -> m::wire::course::Payload = <m::wire::course::Payload>::error;
 let _: fn(&m::wire::course::Payload, &str) -> bool = <m::wire::course::Payload>::is_error;
 let _: fn(&m::wire::course::Payload) -> String = <m::wire::course::Payload>::json;
} };
const _: () = { fn check<'de>() {
 fn need<'de>() where m::wire::course::Payload: serde::de::Deserialize<'de> {} need();
} };
const _: () = { fn check() where m::wire::course::Payload: Auto + Clone + Debug + Eq + Hash + PartialEq + serde::ser::Serialize {} };
const _: () = { fn check() {
 match any::<m::wire::course::Range>() { m::wire::course::Range { start, end } => { let _: u64 = start; let _: u64 = end; } }
} };
const _: () = { fn check() {
 let _: fn(&serde_json::Value) -> Result<m::wire::course::Range, &'static str> = <m::wire::course::Range>::of;
 let _: fn(m::wire::course::Range) -> u64 = <m::wire::course::Range>::sum;
} };
const _: () = { fn check<'de>() {
 fn need<'de>() where m::wire::course::Range: serde::de::Deserialize<'de> {} need();
} };
const _: () = { fn check() where m::wire::course::Range: Auto + Clone + Copy + Debug + Eq + PartialEq + serde::ser::Serialize {} };
const _: () = { fn check() {
 match any::<m::wire::course::Role>() {
  m::wire::course::Role::Master => { }
  m::wire::course::Role::Worker => { }
  m::wire::course::Role::Client => { }
  m::wire::course::Role::Collector => { }
 }
} };
const _: () = { fn check<'de>() {
 fn need<'de>() where m::wire::course::Role: serde::de::Deserialize<'de> {} need();
} };
const _: () = { fn check() where m::wire::course::Role: Auto + Clone + Copy + Debug + Eq + Hash + PartialEq + serde::ser::Serialize {} };
const _: &str = m::wire::course::SUM_RANGE;
const _: () = { fn check() {
 match any::<m::wire::course::TaskResult>() { m::wire::course::TaskResult { task_id, task_label, attempt_id, assignment_epoch, loan_id, status, result, error_code } => { let _: String = task_id; let _: String = task_label; let _: String = attempt_id; let _: u64 = assignment_epoch; let _: Option<uuid::Uuid> = loan_id; let _: String = status; let _: Option<serde_json::Value> = result; let _: Option<String> = error_code; } }
} };
const _: () = { fn check<'de>() {
 fn need<'de>() where m::wire::course::TaskResult: serde::de::Deserialize<'de> {} need();
} };
const _: () = { fn check() where m::wire::course::TaskResult: Auto + Clone + Debug + Eq + Hash + PartialEq + serde::ser::Serialize {} };
const _: &str = m::wire::course::VERSION;
const _: () = { fn check() {
 let _: fn(&[u8]) -> Result<m::wire::Message, m::wire::Undecoded> = m::wire::decode;
} };
const _: () = { fn check() {
 let _: fn(&[u8], std::net::SocketAddr) -> Result<m::wire::Datagram, m::wire::Undecodable> = m::wire::decode_datagram;
} };
use m::wire::doctor as _;
const _: () = { fn check() {
 match any::<m::wire::doctor::DoctorAnswer>() { m::wire::doctor::DoctorAnswer { server_id, address, clock, udp, secrets } => { let _: m::ServerId = server_id; let _: m::Address = address; let _: std::time::Duration = clock; let _: m::wire::doctor::UdpState = udp; let _: Vec<m::wire::gossip::Bits> = secrets; } }
} };
const _: () = { fn check() where m::wire::doctor::DoctorAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::doctor::Echo>() { m::wire::doctor::Echo { number, server_id } => { let _: m::wire::gossip::Bits = number; let _: Option<m::ServerId> = server_id; } }
} };
const _: () = { fn check() {
 let _: fn(&[u8]) -> Option<m::wire::doctor::Echo> = <m::wire::doctor::Echo>::decode;
 let _: fn(&m::wire::doctor::Echo, usize) -> Vec<u8> = <m::wire::doctor::Echo>::encode;
 let _: fn(&[u8], &m::ServerId) -> Option<Vec<u8>> = <m::wire::doctor::Echo>::answer;
} };
const _: () = { fn check() where m::wire::doctor::Echo: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: usize = m::wire::doctor::MAX_DATAGRAM_BYTES;
const _: () = { fn check() {
 match any::<m::wire::doctor::UdpState>() {
  m::wire::doctor::UdpState::On => { }
  m::wire::doctor::UdpState::Unanswered => { }
  m::wire::doctor::UdpState::Off => { }
  m::wire::doctor::UdpState::Taken => { }
  m::wire::doctor::UdpState::Discovery => { }
  m::wire::doctor::UdpState::NoSecret => { }
  m::wire::doctor::UdpState::Worker => { }
 }
} };
const _: () = { fn check() {
 let _: [m::wire::doctor::UdpState; 7] = const { <m::wire::doctor::UdpState>::ALL };
 { const fn f(a0: m::wire::doctor::UdpState) -> &'static str { <m::wire::doctor::UdpState>::as_str(a0) } }
 let _: fn(&str) -> Option<m::wire::doctor::UdpState> = <m::wire::doctor::UdpState>::parse;
} };
const _: () = { fn check() where m::wire::doctor::UdpState: Auto + Clone + Copy + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 let _: fn(&m::wire::Message, &mut Vec<u8>) = m::wire::encode;
} };
const _: () = { fn check() {
 let _: fn(&m::wire::Datagram, &mut Vec<u8>) = m::wire::encode_datagram;
} };
const _: () = { fn check() {
 let _: fn(&m::wire::Report, &mut Vec<u8>) = m::wire::encode_report;
} };
use m::wire::fleet as _;
const _: () = { fn check() {
 match any::<m::wire::fleet::Declaration>() { m::wire::fleet::Declaration { name, copies, command, dir, health, start_within, lease, env, dry_run, open, .. } => { let _: m::ServiceName = name; let _: Option<u32> = copies; let _: Option<Vec<String>> = command; let _: Option<String> = dir; let _: Option<String> = health; let _: Option<std::time::Duration> = start_within; let _: Option<std::time::Duration> = lease; let _: Option<m::wire::fleet::Environment> = env; let _: bool = dry_run; let _: bool = open; } }
} };
const _: () = { fn check() where m::wire::fleet::Declaration: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::fleet::Endpoint>() { m::wire::fleet::Endpoint { fence, address, .. } => { let _: u64 = fence; let _: m::Address = address; } }
} };
const _: () = { fn check() where m::wire::fleet::Endpoint: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::fleet::Environment>() { m::wire::fleet::Environment(f0) => { let _: Vec<String> = f0; } }
} };
const _: () = { fn check() {
 { fn f<'s>(a0: &'s m::wire::fleet::Environment) -> (impl Iterator<Item = (&'s str, &'s str)>) { <m::wire::fleet::Environment>::pairs(a0) } }
} };
const _: () = { fn check() where m::wire::fleet::Environment: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::fleet::FleetAnswer>() { m::wire::fleet::FleetAnswer { services, more, .. } => { let _: Vec<m::wire::fleet::ServiceView> = services; let _: bool = more; } }
} };
const _: () = { fn check() where m::wire::fleet::FleetAnswer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::fleet::FleetChange>() {
  m::wire::fleet::FleetChange::Run(f0) => { let _: m::wire::fleet::Declaration = f0; }
  m::wire::fleet::FleetChange::Update(f0) => { let _: m::wire::fleet::Declaration = f0; }
  m::wire::fleet::FleetChange::Apply(f0) => { let _: m::wire::fleet::Declaration = f0; }
  m::wire::fleet::FleetChange::Scale { name, copies } => { let _: m::ServiceName = name; let _: u32 = copies; }
  m::wire::fleet::FleetChange::Stop { name } => { let _: m::ServiceName = name; }
  _ => {} }
} };
const _: () = { fn check() {
 { const fn f(a0: &m::wire::fleet::FleetChange) -> &'static str { <m::wire::fleet::FleetChange>::word(a0) } }
} };
const _: () = { fn check() {
 let _: for<'s> fn(&'s m::wire::fleet::FleetChange) -> &'s m::ServiceName = <m::wire::fleet::FleetChange>::name;
} };
const _: () = { fn check() where m::wire::fleet::FleetChange: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::fleet::FleetChanged>() { m::wire::fleet::FleetChanged { revision, changes, .. } => { let _: u64 = revision; let _: Vec<String> = changes; } }
} };
const _: () = { fn check() where m::wire::fleet::FleetChanged: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::fleet::FleetLines>() { m::wire::fleet::FleetLines { term, through, more, lines, .. } => { let _: u64 = term; let _: u64 = through; let _: bool = more; let _: Vec<m::wire::fleet::LogLine> = lines; } }
} };
const _: () = { fn check() where m::wire::fleet::FleetLines: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::fleet::FleetLogs>() { m::wire::fleet::FleetLogs { name, term, through, .. } => { let _: m::ServiceName = name; let _: u64 = term; let _: u64 = through; } }
} };
const _: () = { fn check() where m::wire::fleet::FleetLogs: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::fleet::FleetOrders>() { m::wire::fleet::FleetOrders { next, logged, orders, .. } => { let _: std::time::Duration = next; let _: u64 = logged; let _: Vec<m::wire::fleet::Order> = orders; } }
} };
const _: () = { fn check() where m::wire::fleet::FleetOrders: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::fleet::FleetQuery>() { m::wire::fleet::FleetQuery { name, after, .. } => { let _: Option<m::ServiceName> = name; let _: Option<m::ServiceName> = after; } }
} };
const _: () = { fn check() where m::wire::fleet::FleetQuery: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::fleet::FleetSync>() { m::wire::fleet::FleetSync { session, worker, name, drained, stopping, open, for_anybody, answered, instances, logged, lines, .. } => { let _: u64 = session; let _: m::ServerId = worker; let _: String = name; let _: bool = drained; let _: bool = stopping; let _: bool = open; let _: bool = for_anybody; let _: Option<std::time::Duration> = answered; let _: Vec<m::wire::fleet::InstanceReport> = instances; let _: u64 = logged; let _: Vec<m::wire::fleet::LogLine> = lines; } }
} };
const _: () = { fn check() where m::wire::fleet::FleetSync: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::fleet::InstanceReport>() { m::wire::fleet::InstanceReport { fence, state, age, address, restarts, failures, reason, .. } => { let _: u64 = fence; let _: m::wire::fleet::InstanceState = state; let _: std::time::Duration = age; let _: Option<m::Address> = address; let _: u32 = restarts; let _: u32 = failures; let _: Option<String> = reason; } }
} };
const _: () = { fn check() where m::wire::fleet::InstanceReport: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::fleet::InstanceState>() {
  m::wire::fleet::InstanceState::Pending => { }
  m::wire::fleet::InstanceState::Starting => { }
  m::wire::fleet::InstanceState::Ready => { }
  m::wire::fleet::InstanceState::Backoff => { }
  m::wire::fleet::InstanceState::Stopping => { }
  m::wire::fleet::InstanceState::Stopped => { }
  m::wire::fleet::InstanceState::Unknown => { }
  _ => {} }
} };
const _: () = { fn check() {
 let _: [m::wire::fleet::InstanceState; 7] = const { <m::wire::fleet::InstanceState>::ALL };
 { const fn f(a0: m::wire::fleet::InstanceState) -> &'static str { <m::wire::fleet::InstanceState>::as_str(a0) } }
 let _: fn(&str) -> Option<m::wire::fleet::InstanceState> = <m::wire::fleet::InstanceState>::parse;
} };
const _: () = { fn check() where m::wire::fleet::InstanceState: Auto + Clone + Copy + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::fleet::InstanceView>() { m::wire::fleet::InstanceView { index, revision, worker, report, .. } => { let _: u32 = index; let _: u64 = revision; let _: Option<String> = worker; let _: m::wire::fleet::InstanceReport = report; } }
} };
const _: () = { fn check() where m::wire::fleet::InstanceView: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::fleet::LogLine>() { m::wire::fleet::LogLine { name, index, session, seq, text, .. } => { let _: m::ServiceName = name; let _: u32 = index; let _: u64 = session; let _: u64 = seq; let _: String = text; } }
} };
const _: () = { fn check() where m::wire::fleet::LogLine: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: u32 = m::wire::fleet::MAX_COPIES;
const _: usize = m::wire::fleet::MAX_FLEET;
const _: usize = m::wire::fleet::MAX_FLEET_NAME;
const _: usize = m::wire::fleet::MAX_SPEC_BYTES;
const _: () = { fn check() {
 match any::<m::wire::fleet::Order>() { m::wire::fleet::Order { name, index, revision, fence, lease, stop, spec, .. } => { let _: m::ServiceName = name; let _: u32 = index; let _: u64 = revision; let _: u64 = fence; let _: std::time::Duration = lease; let _: bool = stop; let _: Option<m::wire::fleet::Spec> = spec; } }
} };
const _: () = { fn check() where m::wire::fleet::Order: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::fleet::Revision>() { m::wire::fleet::Revision { number, spec, .. } => { let _: u64 = number; let _: m::wire::fleet::Spec = spec; } }
} };
const _: () = { fn check() where m::wire::fleet::Revision: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::fleet::ServiceRecord>() { m::wire::fleet::ServiceRecord { copies, stopped, last, note, current, fallback, .. } => { let _: u32 = copies; let _: bool = stopped; let _: u64 = last; let _: Option<String> = note; let _: m::wire::fleet::Revision = current; let _: Option<m::wire::fleet::Revision> = fallback; } }
} };
const _: () = { fn check() where m::wire::fleet::ServiceRecord: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::fleet::ServiceView>() { m::wire::fleet::ServiceView { name, copies, revision, updating, settled, note, instances, .. } => { let _: m::ServiceName = name; let _: u32 = copies; let _: u64 = revision; let _: bool = updating; let _: bool = settled; let _: Option<String> = note; let _: Vec<m::wire::fleet::InstanceView> = instances; } }
} };
const _: () = { fn check() where m::wire::fleet::ServiceView: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::fleet::Spec>() { m::wire::fleet::Spec { command, dir, health, start_within, lease, open, env, .. } => { let _: Vec<String> = command; let _: Option<String> = dir; let _: Option<String> = health; let _: std::time::Duration = start_within; let _: std::time::Duration = lease; let _: bool = open; let _: m::wire::fleet::Environment = env; } }
} };
const _: () = { fn check() where m::wire::fleet::Spec: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
use m::wire::gossip as _;
const _: () = { fn check() {
 match any::<m::wire::gossip::Bits>() { m::wire::gossip::Bits(f0) => { let _: u64 = f0; } }
} };
const _: () = { fn check() where m::wire::gossip::Bits: Auto + Clone + Copy + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::wire::gossip::Kind>() {
  m::wire::gossip::Kind::Ping => { }
  m::wire::gossip::Kind::Relay => { }
  m::wire::gossip::Kind::Ack => { }
  m::wire::gossip::Kind::News => { }
 }
} };
const _: () = { fn check() {
 let _: [m::wire::gossip::Kind; 4] = const { <m::wire::gossip::Kind>::ALL };
 { const fn f(a0: m::wire::gossip::Kind) -> &'static str { <m::wire::gossip::Kind>::as_str(a0) } }
 let _: fn(&str) -> Option<m::wire::gossip::Kind> = <m::wire::gossip::Kind>::parse;
} };
const _: () = { fn check() where m::wire::gossip::Kind: Auto + Clone + Copy + Debug + Eq + Hash + PartialEq {} };
const _: usize = m::wire::gossip::MAX_PACKET_BYTES;
const _: () = { fn check() {
 match any::<m::wire::gossip::MemberPage>() { m::wire::gossip::MemberPage { server_id, values_digest, members, more } => { let _: m::ServerId = server_id; let _: m::wire::gossip::Bits = values_digest; let _: Vec<m::wire::gossip::Rumor> = members; let _: bool = more; } }
} };
const _: () = { fn check() where m::wire::gossip::MemberPage: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::gossip::Packet>() { m::wire::gossip::Packet { kind, from, run, to, seq, probe, target, members_digest, values_digest, rumors, values } => { let _: m::wire::gossip::Kind = kind; let _: m::ServerId = from; let _: m::wire::gossip::Bits = run; let _: m::wire::gossip::Bits = to; let _: u64 = seq; let _: u64 = probe; let _: Option<m::ServerId> = target; let _: m::wire::gossip::Bits = members_digest; let _: m::wire::gossip::Bits = values_digest; let _: Vec<m::wire::gossip::Rumor> = rumors; let _: Vec<m::wire::gossip::ValueNote> = values; } }
} };
const _: () = { fn check() {
 let _: fn(&[u8]) -> Option<m::wire::gossip::Packet> = <m::wire::gossip::Packet>::decode;
 let _: fn(&m::wire::gossip::Packet, &mut Vec<u8>) = <m::wire::gossip::Packet>::encode;
} };
const _: () = { fn check() where m::wire::gossip::Packet: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::gossip::Profile>() { m::wire::gossip::Profile { version, run, name, address, group, load, services, servers } => { let _: u64 = version; let _: m::wire::gossip::Bits = run; let _: String = name; let _: m::Address = address; let _: String = group; let _: m::wire::LoadReport = load; let _: Vec<m::ServiceName> = services; let _: Vec<m::wire::gossip::WebServer> = servers; } }
} };
const _: () = { fn check() where m::wire::gossip::Profile: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::gossip::Pull>() { m::wire::gossip::Pull { server_id, address, buckets, after } => { let _: m::ServerId = server_id; let _: m::Address = address; let _: Vec<m::wire::gossip::Bits> = buckets; let _: Option<m::ServerId> = after; } }
} };
const _: () = { fn check() where m::wire::gossip::Pull: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::gossip::Request>() {
  m::wire::gossip::Request::Packet(f0) => { let _: m::wire::gossip::Packet = f0; }
  m::wire::gossip::Request::Pull(f0) => { let _: m::wire::gossip::Pull = f0; }
 }
} };
const _: () = { fn check() {
 { const fn f(a0: &m::wire::gossip::Request) -> &'static str { <m::wire::gossip::Request>::word(a0) } }
} };
const _: () = { fn check() where m::wire::gossip::Request: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::gossip::Rumor>() { m::wire::gossip::Rumor { server_id, incarnation, state, by, profile } => { let _: m::ServerId = server_id; let _: u64 = incarnation; let _: m::wire::gossip::State = state; let _: Option<m::ServerId> = by; let _: Option<std::sync::Arc<m::wire::gossip::Profile>> = profile; } }
} };
const _: () = { fn check() where m::wire::gossip::Rumor: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::gossip::State>() {
  m::wire::gossip::State::Alive => { }
  m::wire::gossip::State::Suspect => { }
  m::wire::gossip::State::Refused => { }
  m::wire::gossip::State::Timeout => { }
  m::wire::gossip::State::Left => { }
 }
} };
const _: () = { fn check() {
 let _: [m::wire::gossip::State; 5] = const { <m::wire::gossip::State>::ALL };
 { const fn f(a0: m::wire::gossip::State) -> &'static str { <m::wire::gossip::State>::as_str(a0) } }
 let _: fn(&str) -> Option<m::wire::gossip::State> = <m::wire::gossip::State>::parse;
} };
const _: () = { fn check() {
 let _: fn(m::wire::gossip::State) -> bool = <m::wire::gossip::State>::is_live;
} };
const _: () = { fn check() where m::wire::gossip::State: Auto + Clone + Copy + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::wire::gossip::ValueNote>() { m::wire::gossip::ValueNote { key, version } => { let _: String = key; let _: String = version; } }
} };
const _: () = { fn check() where m::wire::gossip::ValueNote: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::gossip::WebServer>() { m::wire::gossip::WebServer { service, address } => { let _: m::ServiceName = service; let _: m::Address = address; } }
} };
const _: () = { fn check() where m::wire::gossip::WebServer: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 let _: fn(&str) -> bool = m::wire::is_valid_name;
} };
const _: () = { fn check() {
 let _: fn(&str, usize) -> String = m::wire::quote;
} };
use m::wire::shared as _;
const _: () = { fn check() {
 match any::<m::wire::shared::KeyPage>() { m::wire::shared::KeyPage { keys, more } => { let _: Vec<m::Entry> = keys; let _: bool = more; } }
} };
const _: () = { fn check() where m::wire::shared::KeyPage: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::shared::Keys>() { m::wire::shared::Keys { prefix, after } => { let _: String = prefix; let _: Option<String> = after; } }
} };
const _: () = { fn check() where m::wire::shared::Keys: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: std::time::Duration = m::wire::shared::MAX_TTL;
const _: usize = m::wire::shared::MAX_VALUE_BYTES;
const _: usize = m::wire::shared::PIECE_BYTES;
const _: () = { fn check() {
 match any::<m::wire::shared::Publish>() { m::wire::shared::Publish { key, value, ttl, offset, more } => { let _: String = key; let _: Option<std::sync::Arc<[u8]>> = value; let _: Option<std::time::Duration> = ttl; let _: u64 = offset; let _: bool = more; } }
} };
const _: () = { fn check() where m::wire::shared::Publish: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::shared::Published>() { m::wire::shared::Published { key, version, size } => { let _: String = key; let _: Option<m::Version> = version; let _: u64 = size; } }
} };
const _: () = { fn check() where m::wire::shared::Published: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::shared::Read>() { m::wire::shared::Read { key, offset, whole } => { let _: String = key; let _: u64 = offset; let _: bool = whole; } }
} };
const _: () = { fn check() where m::wire::shared::Read: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::shared::Replicate>() {
  m::wire::shared::Replicate::Fetch { hashes, offset } => { let _: Vec<u8> = hashes; let _: u64 = offset; }
  m::wire::shared::Replicate::Compare { ranges } => { let _: Vec<u8> = ranges; }
 }
} };
const _: () = { fn check() {
 { const fn f(a0: &m::wire::shared::Replicate) -> &'static str { <m::wire::shared::Replicate>::word(a0) } }
} };
const _: () = { fn check() where m::wire::shared::Replicate: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::shared::Replicated>() {
  m::wire::shared::Replicated::Fetch { done, entries } => { let _: u64 = done; let _: Vec<m::Entry> = entries; }
  m::wire::shared::Replicated::Compare { ranges, ready } => { let _: Vec<u8> = ranges; let _: bool = ready; }
 }
} };
const _: () = { fn check() {
 { const fn f(a0: &m::wire::shared::Replicated) -> &'static str { <m::wire::shared::Replicated>::word(a0) } }
} };
const _: () = { fn check() where m::wire::shared::Replicated: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 let _: fn(&str) -> bool = m::wire::shared::is_valid_key;
} };
const _: () = { fn check() {
 let _: fn(&[u8]) -> &[u8] = m::wire::shared::piece;
} };
use m::wire::version1 as _;
const _: () = { fn check() {
 match any::<m::wire::version1::Line>() { m::wire::version1::Line { .. } => { } }
} };
const _: () = { fn check() {
 let _: for<'s> fn(&'s m::wire::version1::Line) -> &'s str = <m::wire::version1::Line>::as_str;
} };
const _: () = { fn check() where m::wire::version1::Line: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
