//! What b2bc6b99 added to the library: this file compiles while it exists. Written by record.py; do not edit.
#![cfg_attr(rustfmt, rustfmt::skip)]
#![allow(warnings, clippy::all)]
use mutirao as m;
use std::{fmt::Debug, hash::Hash, result::Result};
fn any<T>() -> T { loop {} }
trait Auto: Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe {}
impl<T: ?Sized + Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe> Auto for T {}
const _: () = { fn check() {
 let _: m::JobOptions = any::<m::wire::JobOptions>();
 match any::<m::JobOptions>() { m::JobOptions { batch, queue, retry_on_exit, copies, files, tree, local, needs, row, after, owner, checkpoint, stop_within, preemptible, identity, .. } => { let _: Option<_> = batch; let _: Option<_> = queue; let _: bool = retry_on_exit; let _: Option<u32> = copies; let _: Option<m::ServiceName> = files; let _: bool = tree; let _: bool = local; let _: m::Needs = needs; let _: Option<m::Json> = row; let _: Option<Box<m::After>> = after; let _: Option<String> = owner; let _: Option<String> = checkpoint; let _: Option<std::time::Duration> = stop_within; let _: bool = preemptible; let _: Option<m::ServiceName> = identity; } }
} };
const _: () = { fn check() {
 let _: fn(m::Needs, u32) -> m::Needs = <m::Needs>::with_slots;
 let _: fn(m::Needs, u64) -> m::Needs = <m::Needs>::with_memory;
 let _: fn(m::Needs, u64) -> m::Needs = <m::Needs>::with_gpu_memory;
 { fn f(a0: m::Needs, a1: (impl IntoIterator<Item = (impl std::convert::AsRef<str>)>)) -> Result<m::Needs, String> { <m::Needs>::with_named(a0, a1) } }
 let _: fn(&m::Needs) -> u32 = <m::Needs>::slots;
 let _: fn(&m::Needs) -> Option<u64> = <m::Needs>::memory;
 let _: fn(&m::Needs) -> Option<u64> = <m::Needs>::gpu_memory;
 let _: for<'s> fn(&'s m::Needs) -> &'s [(m::ServiceName, Option<u32>)] = <m::Needs>::named;
} };
