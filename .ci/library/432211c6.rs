//! What 432211c6 added to the library: this file compiles while it exists. Written by record.py; do not edit.
#![cfg_attr(rustfmt, rustfmt::skip)]
#![allow(warnings, clippy::all)]
use mutirao as m;
use std::{fmt::Debug, hash::Hash, result::Result};
fn any<T>() -> T { loop {} }
trait Auto: Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe {}
impl<T: ?Sized + Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe> Auto for T {}
const _: () = { fn check() {
 match any::<m::UpdateReport>() { m::UpdateReport { kept, rescheduled, restored, run, removed, changed, .. } => { let _: usize = kept; let _: usize = rescheduled; let _: usize = restored; let _: std::collections::BTreeMap<&'static str, usize> = run; let _: usize = removed; let _: std::collections::BTreeSet<String> = changed; } }
} };
