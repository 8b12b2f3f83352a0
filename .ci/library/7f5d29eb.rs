//! What 7f5d29eb added to the library: this file compiles while it exists. Written by record.py; do not edit.
#![cfg_attr(rustfmt, rustfmt::skip)]
#![allow(warnings, clippy::all)]
use mutirao as m;
use std::{fmt::Debug, hash::Hash, result::Result};
fn any<T>() -> T { loop {} }
trait Auto: Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe {}
impl<T: ?Sized + Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe> Auto for T {}
