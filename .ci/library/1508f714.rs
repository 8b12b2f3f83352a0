//! What 1508f714 added to the library: this file compiles while it exists. Written by record.py; do not edit.
#![cfg_attr(rustfmt, rustfmt::skip)]
#![allow(warnings, clippy::all)]
use mutirao as m;
use std::{fmt::Debug, hash::Hash, result::Result};
fn any<T>() -> T { loop {} }
trait Auto: Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe {}
impl<T: ?Sized + Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe> Auto for T {}
const _: () = { fn check() {
 let _: m::After = any::<m::wire::After>();
 match any::<m::After>() { m::After { names, .. } => { let _: Vec<m::ServiceName> = names; } }
} };
const _: () = { fn check() {
 { fn f(a0: (impl IntoIterator<Item = m::ServiceName>)) -> Option<Box<m::After>> { <m::After>::of(a0) } }
} };
const _: () = { fn check() where m::After: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 { fn f(a0: (impl std::fmt::Display)) -> Result<m::Client, m::Error> { <m::Client>::new(a0) } }
 let _: fn(m::Client, std::time::Duration) -> m::Client = <m::Client>::patience;
 let _: fn(m::Client, m::Token) -> m::Client = <m::Client>::token;
 let _: fn(m::Client, m::Certificates) -> m::Client = <m::Client>::tls;
 let _: fn(m::Client, std::time::Duration) -> m::Client = <m::Client>::timeout;
 let _: fn(&mut m::Client, &str, serde_json::Value) -> Result<m::JobId, m::Error> = <m::Client>::submit;
 let _: fn(&mut m::Client, m::Submit) -> Result<m::JobView, m::Error> = <m::Client>::submit_job;
 let _: fn(&mut m::Client, m::Submit, &m::JobOptions) -> Result<m::JobView, m::Error> = <m::Client>::submit_with;
 let _: fn(&mut m::Client, &[&std::path::Path], &mut m::JobOptions) -> Result<m::Upload, m::Error> = <m::Client>::upload;
 { fn f(a0: &mut m::Client, a1: &m::JobId, a2: (impl std::convert::AsRef<std::path::Path>)) -> Result<m::JobView, m::Error> { <m::Client>::download(a0, a1, a2) } }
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
 let _: for<'s> fn(&'s m::Context) -> Option<&'s m::wire::Attempt> = <m::Context>::attempt;
 let _: for<'s> fn(&'s m::Context) -> Option<&'s m::JobFiles> = <m::Context>::files;
 let _: fn(&m::Context) -> u32 = <m::Context>::slots;
 let _: fn(&m::Context) -> Option<u64> = <m::Context>::memory_limit;
 let _: for<'s> fn(&'s m::Context, &str) -> &'s [u32] = <m::Context>::units;
 let _: fn(&m::Context) -> std::time::Instant = <m::Context>::deadline;
 let _: fn(&m::Context) -> std::time::Duration = <m::Context>::remaining;
 let _: fn(&m::Context) -> bool = <m::Context>::is_stopped;
 let _: fn(&m::Context, std::time::Duration) -> bool = <m::Context>::wait;
 let _: fn(&m::Context, &str, serde_json::Value) -> Result<serde_json::Value, m::Failure> = <m::Context>::call;
 let _: fn(&m::Context, m::Stream, &str) = <m::Context>::print;
 let _: fn(&m::Context, m::Stream, &[u8]) = <m::Context>::print_bytes;
} };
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
  m::Error::Unsure(f0, f1) => { let _: Box<m::Error> = f0; let _: String = f1; }
  m::Error::Files(f0) => { let _: std::io::Error = f0; }
  m::Error::Address(f0) => { let _: m::errors::AddressError = f0; }
  m::Error::Target(f0) => { let _: m::errors::TargetError = f0; }
  _ => {} }
} };
const _: () = { fn check() {
 let _: m::JobOptions = any::<m::wire::JobOptions>();
 match any::<m::JobOptions>() { m::JobOptions { batch, queue, retry_on_exit, copies, files, tree, local, needs, row, after, owner, .. } => { let _: Option<m::ServiceName> = batch; let _: Option<m::ServiceName> = queue; let _: bool = retry_on_exit; let _: Option<u32> = copies; let _: Option<m::ServiceName> = files; let _: bool = tree; let _: bool = local; let _: m::Needs = needs; let _: Option<m::Json> = row; let _: Option<Box<m::After>> = after; let _: Option<String> = owner; } }
} };
const _: () = { fn check() {
 let _: for<'s> fn(&'s m::JobOptions) -> Option<&'s m::ServiceName> = <m::JobOptions>::named_queue;
} };
const _: () = { fn check() where m::JobOptions: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 let _: fn(u16) -> m::Member = <m::Member>::new;
 { fn f(a0: m::Member, a1: (impl Fn(&mut m::Setup) + Send + 'static)) -> m::Member { <m::Member>::with(a0, a1) } }
 { fn f(a0: m::Member, a1: (impl Into<String>)) -> m::Member { <m::Member>::tag(a0, a1) } }
 let _: fn(&mut m::Member, &m::NodeEntry) -> Result<Option<String>, m::Error> = <m::Member>::tag_of;
 { fn f(a0: &mut m::Member, a1: (impl std::fmt::Display)) -> Result<(), m::Error> { <m::Member>::set(a0, a1) } }
 let _: fn(&mut m::Member) -> Result<std::net::SocketAddr, m::StartError> = <m::Member>::join;
 let _: fn(&mut m::Member) -> Result<std::net::SocketAddr, m::StartError> = <m::Member>::start;
 let _: fn(&mut m::Member) = <m::Member>::stop;
 let _: fn(&m::Member) -> Vec<m::NodeEntry> = <m::Member>::get;
 { fn f(a0: &mut m::Member, a1: &str, a2: (impl std::convert::AsRef<[u8]>)) -> Result<m::Version, m::Error> { <m::Member>::publish(a0, a1, a2) } }
 let _: fn(&mut m::Member, &str) -> Result<Option<Vec<u8>>, m::Error> = <m::Member>::read;
 let _: for<'s> fn(&'s mut m::Member) -> Result<&'s mut m::Client, m::Error> = <m::Member>::client;
} };
const _: () = { fn check() {
 let _: m::Needs = any::<m::wire::Needs>();
 match any::<m::Needs>() { m::Needs { .. } => { } }
} };
const _: () = { fn check() {
 let _: fn(m::Needs, u32) -> m::Needs = <m::Needs>::with_slots;
 let _: fn(m::Needs, u64) -> m::Needs = <m::Needs>::with_memory;
 { fn f(a0: m::Needs, a1: (impl IntoIterator<Item = (impl std::convert::AsRef<str>)>)) -> Result<m::Needs, String> { <m::Needs>::with_named(a0, a1) } }
 let _: fn(&m::Needs) -> u32 = <m::Needs>::slots;
 let _: fn(&m::Needs) -> Option<u64> = <m::Needs>::memory;
 let _: for<'s> fn(&'s m::Needs) -> &'s [(m::ServiceName, Option<u32>)] = <m::Needs>::named;
} };
const _: () = { fn check() where m::Needs: Auto + Clone + Debug + Default + Eq + Hash + Ord + PartialEq + PartialOrd + std::fmt::Display {} };
const _: () = { fn check() {
 let _: fn(&m::ServiceOffer, &m::ServiceName) -> bool = <m::ServiceOffer>::has;
 let _: fn(m::ServiceOffer, &str, &str) -> m::ServiceOffer = <m::ServiceOffer>::described;
 let _: for<'s> fn(&'s m::ServiceOffer) -> Option<&'s str> = <m::ServiceOffer>::version;
 let _: for<'s> fn(&'s m::ServiceOffer) -> Option<&'s str> = <m::ServiceOffer>::description;
} };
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
  m::StartError::Has(f0) => { let _: String = f0; }
  m::StartError::TokenFile(f0, f1) => { let _: std::path::PathBuf = f0; let _: String = f1; }
  m::StartError::NoEntropy => { }
  m::StartError::NotJoined(f0) => { let _: String = f0; }
  m::StartError::Run(f0) => { let _: m::errors::RunError = f0; }
  _ => {} }
} };
const _: () = { fn check() {
 match any::<m::Upload>() { m::Upload { .. } => { } }
} };
const _: () = { fn check() where m::Upload: Send + Unpin {} };
const _: () = { fn check() {
 let _: fn() -> m::Worker = <m::Worker>::new;
 { fn f(a0: m::Worker, a1: (impl std::fmt::Display)) -> m::Worker { <m::Worker>::master(a0, a1) } }
 let _: fn(m::Worker, u32) -> m::Worker = <m::Worker>::slots;
 let _: fn(m::Worker, &str) -> m::Worker = <m::Worker>::has;
 let _: fn(m::Worker, u64) -> m::Worker = <m::Worker>::memory;
 let _: fn(m::Worker, m::Token) -> m::Worker = <m::Worker>::token;
 { fn f(a0: m::Worker, a1: (impl Into<std::path::PathBuf>)) -> m::Worker { <m::Worker>::token_file(a0, a1) } }
} };
const _: () = { fn check() {
 let _: fn(&m::core::Node, m::time::Time) -> Option<m::core::FarmView> = <m::core::Node>::farm_view;
 let _: fn(&m::core::Node) -> Option<m::core::GroupStanding> = <m::core::Node>::group_standing;
 let _: fn(&m::core::Node, m::time::Time) -> Option<String> = <m::core::Node>::group_summary;
 let _: fn(&m::core::Node, m::time::Time) -> Vec<m::NodeEntry> = <m::core::Node>::registry;
} };
const _: () = { fn check() {
 let _: fn(m::core::Config, m::core::Identity, u64, m::time::Time) -> Result<m::core::Node, m::core::ConfigError> = <m::core::Node>::new;
 let _: fn(m::core::Config, m::core::Identity, u32, Vec<m::core::StoredJob>, u64, m::time::Time) -> Result<m::core::Node, m::core::ConfigError> = <m::core::Node>::restored;
 let _: fn(&mut m::core::Node, m::core::Input, m::time::Time) = <m::core::Node>::handle;
 let _: fn(&mut m::core::Node, m::time::Time) = <m::core::Node>::settle;
 let _: fn(&mut m::core::Node) -> Option<m::core::Output> = <m::core::Node>::poll_output;
 let _: fn(&m::core::Node) -> m::wire::LoadAnswer = <m::core::Node>::load;
 let _: for<'s> fn(&'s m::core::Node) -> &'s m::core::Identity = <m::core::Node>::identity;
 let _: for<'s> fn(&'s m::core::Node) -> &'s m::core::Config = <m::core::Node>::config;
 let _: fn(&m::core::Node) = <m::core::Node>::check_invariants;
} };
const _: () = { fn check() {
 let _: fn(&mut m::core::Node, m::core::AgreementConfig, m::core::StoredGroup, [u8; 32], u64, m::time::Time) -> Result<(), String> = <m::core::Node>::agree;
 let _: fn(&mut m::core::Node, m::core::LoanConfig, u32, u64, m::time::Time) -> Result<(), String> = <m::core::Node>::lend;
} };
const _: () = { fn check() {
 let _: fn(&mut m::core::Node, std::time::Duration, m::time::Time) = <m::core::Node>::wall_clock;
} };
const _: () = { fn check() {
 let _: fn(&mut m::core::Node, m::core::Input, m::time::Time) = <m::core::Node>::handle_one_of_many;
} };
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
  m::errors::ConnectionError::OlderMaster(f0, f1) => { let _: m::Address = f0; let _: &'static str = f1; }
  _ => {} }
} };
const _: () = { fn check() {
 let _: m::net::Security = any::<m::settings::Security>();
 match any::<m::net::Security>() { m::net::Security { secret, token, allow_open, certificates, hosts, origins, no_udp, max_file_bytes, max_cache_bytes, copies, seal_key, unseal, .. } => { let _: Option<m::Secret> = secret; let _: Option<m::Token> = token; let _: Vec<ipnet::IpNet> = allow_open; let _: Option<m::Certificates> = certificates; let _: Vec<String> = hosts; let _: Vec<String> = origins; let _: bool = no_udp; let _: Option<u64> = max_file_bytes; let _: Option<u64> = max_cache_bytes; let _: Option<u32> = copies; let _: Option<m::SealKey> = seal_key; let _: bool = unseal; } }
} };
const _: () = { fn check<F>() where F: FnMut(&m::Event) {
 fn need<F>() where F: FnMut(&m::Event), F: m::net::Watcher {} need::<F>();
} };
const _: () = { fn check() {
 let _: fn(&str, Option<String>) -> std::io::Result<m::service::Redis> = <m::service::Redis>::new;
 let _: fn(m::service::Redis, Option<&std::path::Path>, Option<(&std::path::Path, &std::path::Path)>) -> std::io::Result<m::service::Redis> = <m::service::Redis>::tls;
} };
const _: () = { fn check() {
 let _: fn() = m::service::use_guards;
} };
const _: () = { fn check() where m::store::group::GroupWriter: m::net::GroupLog {} };
const _: () = { fn check() where m::store::jobs::JobWriter: m::net::Jobs {} };
const _: () = { fn check() {
 match any::<m::wire::BatchView>() { m::wire::BatchView { name, counts, age, work, remaining, held, .. } => { let _: m::ServiceName = name; let _: m::wire::JobCounts = counts; let _: std::time::Duration = age; let _: std::time::Duration = work; let _: Option<std::time::Duration> = remaining; let _: Option<String> = held; } }
} };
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
 let _: fn(m::Submit, m::JobOptions) -> m::wire::Body = <m::wire::Body>::submit;
 let _: for<'s> fn(&'s m::wire::Body) -> Option<&'s m::Submit> = <m::wire::Body>::as_submit;
} };
const _: () = { fn check() {
 match any::<m::wire::CopiedSpec>() { m::wire::CopiedSpec { service, method, params, priority, timeout, attempts, age, delay, key, options, .. } => { let _: m::ServiceName = service; let _: m::ServiceName = method; let _: Option<m::Json> = params; let _: u32 = priority; let _: std::time::Duration = timeout; let _: u32 = attempts; let _: std::time::Duration = age; let _: std::time::Duration = delay; let _: Option<String> = key; let _: m::JobOptions = options; } }
} };
const _: () = { fn check() {
 match any::<m::wire::CopyAnswer>() { m::wire::CopyAnswer { master, session, missing, indirect, wanted, takes_newer, refused, .. } => { let _: m::ServerId = master; let _: u64 = session; let _: bool = missing; let _: Vec<m::JobId> = indirect; let _: Vec<m::JobId> = wanted; let _: bool = takes_newer; let _: Option<String> = refused; } }
} };
const _: () = { fn check() {
 match any::<m::wire::JobRecord>() { m::wire::JobRecord { view, result_omitted, params, key, priority, options, worker_name, started, duration, exit, cpu, peak_memory, past, .. } => { let _: m::JobView = view; let _: bool = result_omitted; let _: Option<m::Json> = params; let _: Option<String> = key; let _: u32 = priority; let _: m::JobOptions = options; let _: Option<String> = worker_name; let _: Option<std::time::Duration> = started; let _: Option<std::time::Duration> = duration; let _: Option<u32> = exit; let _: Option<std::time::Duration> = cpu; let _: Option<u64> = peak_memory; let _: Option<String> = past; } }
} };
const _: () = { fn check() {
 match any::<m::wire::RecordsQuery>() { m::wire::RecordsQuery { status, service, batch, queue, owner, worker, max_age, min_age, after, job_id, newest, .. } => { let _: Option<m::JobStatus> = status; let _: Option<m::ServiceName> = service; let _: Option<m::ServiceName> = batch; let _: Option<m::ServiceName> = queue; let _: Option<String> = owner; let _: Option<String> = worker; let _: Option<std::time::Duration> = max_age; let _: Option<std::time::Duration> = min_age; let _: Option<m::JobId> = after; let _: Option<m::JobId> = job_id; let _: Option<u32> = newest; } }
} };
const _: () = { fn check() {
 match any::<m::wire::StoredOptions>() { m::wire::StoredOptions { options, original, .. } => { let _: m::JobOptions = options; let _: Option<m::wire::Original> = original; } }
} };
const _: () = { fn check() {
 match any::<m::wire::SubmitWith>() { m::wire::SubmitWith { submit, options } => { let _: m::Submit = submit; let _: m::JobOptions = options; } }
} };
const _: () = { fn check() {
 match any::<m::wire::fleet::Declaration>() { m::wire::fleet::Declaration { name, copies, command, dir, health, start_within, lease, keep_running, port, stop_within, slots, memory, needs, input, env, dry_run, open, .. } => { let _: m::ServiceName = name; let _: Option<u32> = copies; let _: Option<Vec<String>> = command; let _: Option<String> = dir; let _: Option<String> = health; let _: Option<std::time::Duration> = start_within; let _: Option<std::time::Duration> = lease; let _: Option<bool> = keep_running; let _: Option<u32> = port; let _: Option<std::time::Duration> = stop_within; let _: Option<u32> = slots; let _: Option<u64> = memory; let _: Option<Vec<String>> = needs; let _: Option<String> = input; let _: Option<m::wire::fleet::Environment> = env; let _: bool = dry_run; let _: bool = open; } }
} };
const _: () = { fn check() {
 match any::<m::wire::fleet::FleetChanged>() { m::wire::fleet::FleetChanged { revision, changes, newer, .. } => { let _: u64 = revision; let _: Vec<String> = changes; let _: bool = newer; } }
} };
const _: () = { fn check() {
 match any::<m::wire::fleet::FleetLines>() { m::wire::fleet::FleetLines { term, through, more, collecting, lines, .. } => { let _: u64 = term; let _: u64 = through; let _: bool = more; let _: bool = collecting; let _: Vec<m::wire::fleet::LogLine> = lines; } }
} };
const _: () = { fn check() {
 match any::<m::wire::fleet::FleetOrders>() { m::wire::fleet::FleetOrders { next, logged, orders, elsewhere, .. } => { let _: std::time::Duration = next; let _: u64 = logged; let _: Vec<m::wire::fleet::Order> = orders; let _: Vec<m::Address> = elsewhere; } }
} };
const _: () = { fn check() {
 match any::<m::wire::fleet::FleetSync>() { m::wire::fleet::FleetSync { session, worker, name, follows, machine, slots, stock, drained, stopping, open, for_anybody, answered, instances, logged, lines, .. } => { let _: u64 = session; let _: m::ServerId = worker; let _: String = name; let _: Vec<u64> = follows; let _: Option<u64> = machine; let _: u32 = slots; let _: Option<_> = stock; let _: bool = drained; let _: bool = stopping; let _: bool = open; let _: bool = for_anybody; let _: Option<std::time::Duration> = answered; let _: Vec<m::wire::fleet::InstanceReport> = instances; let _: u64 = logged; let _: Vec<m::wire::fleet::LogLine> = lines; } }
} };
const _: () = { fn check() {
 match any::<m::wire::fleet::InstanceReport>() { m::wire::fleet::InstanceReport { fence, state, age, address, restarts, failures, told, reason, .. } => { let _: u64 = fence; let _: m::wire::fleet::InstanceState = state; let _: std::time::Duration = age; let _: Option<m::Address> = address; let _: u32 = restarts; let _: u32 = failures; let _: Option<u32> = told; let _: Option<String> = reason; } }
} };
const _: () = { fn check() {
 match any::<m::wire::fleet::LogLine>() { m::wire::fleet::LogLine { name, index, session, seq, nth, text, .. } => { let _: m::ServiceName = name; let _: u32 = index; let _: u64 = session; let _: u64 = seq; let _: u64 = nth; let _: String = text; } }
} };
const _: () = { fn check() {
 match any::<m::wire::fleet::Order>() { m::wire::fleet::Order { name, index, revision, fence, lease, stop, spec, ticket, .. } => { let _: m::ServiceName = name; let _: u32 = index; let _: u64 = revision; let _: u64 = fence; let _: std::time::Duration = lease; let _: bool = stop; let _: Option<m::wire::fleet::Spec> = spec; let _: Option<String> = ticket; } }
} };
const _: () = { fn check() {
 match any::<m::wire::fleet::ServiceView>() { m::wire::fleet::ServiceView { name, copies, revision, updating, settled, note, warning, instances, .. } => { let _: m::ServiceName = name; let _: u32 = copies; let _: u64 = revision; let _: bool = updating; let _: bool = settled; let _: Option<String> = note; let _: Option<String> = warning; let _: Vec<m::wire::fleet::InstanceView> = instances; } }
} };
const _: () = { fn check() {
 match any::<m::wire::fleet::Spec>() { m::wire::fleet::Spec { command, dir, health, start_within, lease, keep_running, port, stop_within, slots, needs, input, open, env, .. } => { let _: Vec<String> = command; let _: Option<String> = dir; let _: Option<String> = health; let _: std::time::Duration = start_within; let _: std::time::Duration = lease; let _: bool = keep_running; let _: Option<u32> = port; let _: Option<std::time::Duration> = stop_within; let _: u32 = slots; let _: m::Needs = needs; let _: Option<String> = input; let _: bool = open; let _: m::wire::fleet::Environment = env; } }
} };
