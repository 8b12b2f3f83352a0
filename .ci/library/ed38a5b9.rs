//! What ed38a5b9 added to the library: this file compiles while it exists. Written by record.py; do not edit.
#![cfg_attr(rustfmt, rustfmt::skip)]
#![allow(warnings, clippy::all)]
use mutirao as m;
use std::{fmt::Debug, hash::Hash, result::Result};
fn any<T>() -> T { loop {} }
trait Auto: Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe {}
impl<T: ?Sized + Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe> Auto for T {}
const _: () = { fn check() {
 { fn f(a0: (impl IntoIterator<Item = m::ServiceName>)) -> Option<Box<m::After>> { <m::After>::of(a0) } }
 { fn f(a0: (impl IntoIterator<Item = m::ServiceName>), a1: (impl IntoIterator<Item = m::ServiceName>)) -> Option<Box<m::After>> { <m::After>::with_any(a0, a1) } }
} };
const _: () = { fn check() {
 let _: fn(&mut m::Client, &m::ServiceName) -> Result<Vec<m::JobId>, m::Error> = <m::Client>::batch;
 { fn f(a0: &mut m::Client, a1: &m::ServiceName, a2: (impl IntoIterator<Item = (m::Submit, m::JobOptions)>)) -> Result<(Vec<m::JobId>, m::UpdateReport), m::Error> { <m::Client>::update_batch(a0, a1, a2) } }
 let _: fn(&mut m::Client, &m::ServiceName) -> Result<(), m::Error> = <m::Client>::close_batch;
 let _: fn(&mut m::Client, &m::ServiceName) -> Result<(), m::Error> = <m::Client>::remove_batch;
} };
const _: () = { fn check() {
 let _: fn(&mut m::Client, &m::JobId, &m::RetryOptions, &[&std::path::Path]) -> Result<m::JobView, m::Error> = <m::Client>::retry;
} };
const _: () = { fn check() {
 let _: m::JobOptions = any::<m::wire::JobOptions>();
 match any::<m::JobOptions>() { m::JobOptions { batch, queue, retry_on_exit, copies, files, tree, local, needs, row, after, owner, checkpoint, stop_within, identity, .. } => { let _: Option<_> = batch; let _: Option<_> = queue; let _: bool = retry_on_exit; let _: Option<u32> = copies; let _: Option<m::ServiceName> = files; let _: bool = tree; let _: bool = local; let _: m::Needs = needs; let _: Option<m::Json> = row; let _: Option<Box<m::After>> = after; let _: Option<String> = owner; let _: Option<String> = checkpoint; let _: Option<std::time::Duration> = stop_within; let _: Option<m::ServiceName> = identity; } }
} };
const _: () = { fn check() {
 match any::<m::RetryOptions>() { m::RetryOptions { cancelled, slots, memory, timeout, .. } => { let _: bool = cancelled; let _: Option<u32> = slots; let _: Option<u64> = memory; let _: Option<std::time::Duration> = timeout; } }
} };
const _: () = { fn check() where m::RetryOptions: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::UpdateReport>() { m::UpdateReport { kept, run, removed, .. } => { let _: usize = kept; let _: std::collections::BTreeMap<&'static str, usize> = run; let _: usize = removed; } }
} };
const _: () = { fn check() where m::UpdateReport: Auto + Clone + Debug + Default + Eq + PartialEq + std::fmt::Display {} };
const _: () = { fn check() {
 match any::<m::wire::BatchView>() { m::wire::BatchView { name, counts, age, work, remaining, held, is_complete, gaps, .. } => { let _: m::ServiceName = name; let _: m::wire::JobCounts = counts; let _: std::time::Duration = age; let _: std::time::Duration = work; let _: Option<std::time::Duration> = remaining; let _: Option<String> = held; let _: Option<bool> = is_complete; let _: m::wire::batch::Gaps = gaps; } }
} };
const _: () = { fn check() {
 match any::<m::wire::CopyAnswer>() { m::wire::CopyAnswer { master, session, missing, indirect, wanted, takes_newer, knows_revisions, refused, .. } => { let _: m::ServerId = master; let _: u64 = session; let _: bool = missing; let _: Vec<m::JobId> = indirect; let _: Vec<m::JobId> = wanted; let _: bool = takes_newer; let _: bool = knows_revisions; let _: Option<String> = refused; } }
} };
const _: () = { fn check() {
 match any::<m::wire::CopyRequest>() { m::wire::CopyRequest { master, address, to, session, seq, knows_revisions, forget, jobs, .. } => { let _: m::ServerId = master; let _: m::Address = address; let _: m::ServerId = to; let _: u64 = session; let _: u64 = seq; let _: bool = knows_revisions; let _: Vec<m::JobId> = forget; let _: Vec<m::wire::JobCopy> = jobs; } }
} };
const _: () = { fn check() {
 match any::<m::wire::JobCopy>() { m::wire::JobCopy { job_id, from_backup, spec, revision, status, attempt, spared, run, result, reason, place, seen, .. } => { let _: m::JobId = job_id; let _: bool = from_backup; let _: Option<m::wire::CopiedSpec> = spec; let _: Option<m::wire::Revision> = revision; let _: m::JobStatus = status; let _: u32 = attempt; let _: u32 = spared; let _: Option<String> = run; let _: Option<m::Json> = result; let _: Option<String> = reason; let _: Option<u64> = place; let _: Option<m::ServiceName> = seen; } }
} };
const _: () = { fn check() {
 match any::<m::wire::JobRecord>() { m::wire::JobRecord { view, result_omitted, params, key, priority, timeout, options, worker_name, started, duration, exit, cpu, peak_memory, past, .. } => { let _: m::JobView = view; let _: bool = result_omitted; let _: Option<m::Json> = params; let _: Option<String> = key; let _: u32 = priority; let _: Option<std::time::Duration> = timeout; let _: m::JobOptions = options; let _: Option<String> = worker_name; let _: Option<std::time::Duration> = started; let _: Option<std::time::Duration> = duration; let _: Option<u32> = exit; let _: Option<std::time::Duration> = cpu; let _: Option<u64> = peak_memory; let _: Option<String> = past; } }
} };
const _: () = { fn check() {
 match any::<m::wire::RecordsQuery>() { m::wire::RecordsQuery { status, service, batch, queue, owner, worker, max_age, min_age, after, job_id, newest, output, .. } => { let _: Option<m::JobStatus> = status; let _: Option<m::ServiceName> = service; let _: Option<_> = batch; let _: Option<_> = queue; let _: Option<String> = owner; let _: Option<String> = worker; let _: Option<std::time::Duration> = max_age; let _: Option<std::time::Duration> = min_age; let _: Option<m::JobId> = after; let _: Option<m::JobId> = job_id; let _: Option<u32> = newest; let _: bool = output; } }
} };
const _: () = { fn check() {
 match any::<m::wire::Revision>() { m::wire::Revision { first_attempt, timeout, needs, files, tree } => { let _: u32 = first_attempt; let _: std::time::Duration = timeout; let _: m::Needs = needs; let _: Option<m::ServiceName> = files; let _: bool = tree; } }
} };
const _: () = { fn check() where m::wire::Revision: Auto + Clone + Debug + Eq + Hash + Ord + PartialEq + PartialOrd {} };
const _: () = { fn check() {
 match any::<m::wire::StoredOptions>() { m::wire::StoredOptions { options, original, first_attempt, .. } => { let _: m::JobOptions = options; let _: Option<m::wire::Original> = original; let _: u32 = first_attempt; } }
} };
use m::wire::batch as _;
const _: () = { fn check() {
 match any::<m::wire::batch::Gaps>() { m::wire::batch::Gaps { expired, expired_ok, cut, open, elsewhere, .. } => { let _: u64 = expired; let _: u64 = expired_ok; let _: u64 = cut; let _: Vec<m::wire::batch::OpenMark> = open; let _: Vec<m::wire::batch::Part> = elsewhere; } }
} };
const _: () = { fn check() where m::wire::batch::Gaps: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::batch::OpenMark>() { m::wire::batch::OpenMark { run, jobs, is_stopped, .. } => { let _: String = run; let _: Option<u64> = jobs; let _: bool = is_stopped; } }
} };
const _: () = { fn check() where m::wire::batch::OpenMark: Auto + Clone + Debug + Default + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::batch::Part>() { m::wire::batch::Part { master, is_copied, is_empty, .. } => { let _: String = master; let _: bool = is_copied; let _: bool = is_empty; } }
} };
const _: () = { fn check() where m::wire::batch::Part: Auto + Clone + Debug + Eq + Hash + PartialEq {} };
const _: () = { fn check() {
 match any::<m::wire::fleet::Declaration>() { m::wire::fleet::Declaration { name, copies, command, dir, health, start_within, lease, keep_running, port, stop_within, slots, memory, needs, input, env, dry_run, open, .. } => { let _: _ = name; let _: Option<u32> = copies; let _: Option<Vec<String>> = command; let _: Option<String> = dir; let _: Option<String> = health; let _: Option<std::time::Duration> = start_within; let _: Option<std::time::Duration> = lease; let _: Option<bool> = keep_running; let _: Option<u32> = port; let _: Option<std::time::Duration> = stop_within; let _: Option<u32> = slots; let _: Option<u64> = memory; let _: Option<Vec<String>> = needs; let _: Option<String> = input; let _: Option<m::wire::fleet::Environment> = env; let _: bool = dry_run; let _: bool = open; } }
} };
const _: () = { fn check() {
 match any::<m::wire::fleet::FleetChange>() {
  m::wire::fleet::FleetChange::Run(f0) => { let _: m::wire::fleet::Declaration = f0; }
  m::wire::fleet::FleetChange::Update(f0) => { let _: m::wire::fleet::Declaration = f0; }
  m::wire::fleet::FleetChange::Apply(f0) => { let _: m::wire::fleet::Declaration = f0; }
  m::wire::fleet::FleetChange::Scale { name, copies } => { let _: _ = name; let _: u32 = copies; }
  m::wire::fleet::FleetChange::Stop { name } => { let _: _ = name; }
  _ => {} }
} };
const _: () = { fn check() {
 let _: for<'s> fn(&'s m::wire::fleet::FleetChange) -> &'s _ = <m::wire::fleet::FleetChange>::name;
} };
const _: () = { fn check() {
 match any::<m::wire::fleet::FleetLogs>() { m::wire::fleet::FleetLogs { name, term, through, .. } => { let _: _ = name; let _: u64 = term; let _: u64 = through; } }
} };
const _: () = { fn check() {
 match any::<m::wire::fleet::FleetQuery>() { m::wire::fleet::FleetQuery { name, after, .. } => { let _: Option<_> = name; let _: Option<_> = after; } }
} };
const _: () = { fn check() {
 match any::<m::wire::fleet::LogLine>() { m::wire::fleet::LogLine { name, index, session, seq, nth, text, .. } => { let _: _ = name; let _: u32 = index; let _: u64 = session; let _: u64 = seq; let _: u64 = nth; let _: String = text; } }
} };
const _: () = { fn check() {
 match any::<m::wire::fleet::Order>() { m::wire::fleet::Order { name, index, revision, fence, lease, stop, spec, ticket, .. } => { let _: _ = name; let _: u32 = index; let _: u64 = revision; let _: u64 = fence; let _: std::time::Duration = lease; let _: bool = stop; let _: Option<m::wire::fleet::Spec> = spec; let _: Option<String> = ticket; } }
} };
const _: () = { fn check() {
 match any::<m::wire::fleet::ServiceView>() { m::wire::fleet::ServiceView { name, copies, revision, updating, settled, note, warning, instances, .. } => { let _: _ = name; let _: u32 = copies; let _: u64 = revision; let _: bool = updating; let _: bool = settled; let _: Option<String> = note; let _: Option<String> = warning; let _: Vec<m::wire::fleet::InstanceView> = instances; } }
} };
