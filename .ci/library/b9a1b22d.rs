//! What b9a1b22d added to the library: this file compiles while it exists. Written by record.py; do not edit.
#![cfg_attr(rustfmt, rustfmt::skip)]
#![allow(warnings, clippy::all)]
use mutirao as m;
use std::{fmt::Debug, hash::Hash, result::Result};
fn any<T>() -> T { loop {} }
trait Auto: Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe {}
impl<T: ?Sized + Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe> Auto for T {}
const _: () = { fn check() {
 match any::<m::UpdateReport>() { m::UpdateReport { kept, run, removed, changed, .. } => { let _: usize = kept; let _: std::collections::BTreeMap<&'static str, usize> = run; let _: usize = removed; let _: std::collections::BTreeSet<String> = changed; } }
} };
const _: () = { fn check() {
 match any::<m::wire::BatchView>() { m::wire::BatchView { name, counts, age, work, remaining, held, is_complete, is_outdated, owners, gaps, .. } => { let _: m::ServiceName = name; let _: m::wire::JobCounts = counts; let _: std::time::Duration = age; let _: std::time::Duration = work; let _: Option<std::time::Duration> = remaining; let _: Option<String> = held; let _: Option<bool> = is_complete; let _: Option<bool> = is_outdated; let _: Vec<String> = owners; let _: m::wire::batch::Gaps = gaps; } }
} };
const _: () = { fn check() {
 match any::<m::wire::batch::Gaps>() { m::wire::batch::Gaps { expired, expired_ok, cut, lost, is_mixed, open, elsewhere, .. } => { let _: u64 = expired; let _: u64 = expired_ok; let _: u64 = cut; let _: u64 = lost; let _: bool = is_mixed; let _: Vec<m::wire::batch::OpenMark> = open; let _: Vec<m::wire::batch::Part> = elsewhere; } }
} };
const _: () = { fn check() {
 match any::<m::wire::batch::OpenMark>() { m::wire::batch::OpenMark { run, jobs, is_stopped, owner, .. } => { let _: String = run; let _: Option<u64> = jobs; let _: bool = is_stopped; let _: Option<String> = owner; } }
} };
const _: () = { fn check() {
 match any::<m::wire::batch::Part>() { m::wire::batch::Part { master, is_copied, is_empty, owners, .. } => { let _: String = master; let _: bool = is_copied; let _: bool = is_empty; let _: Vec<String> = owners; } }
} };
