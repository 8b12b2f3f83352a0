//! Takes the place of `linux` on the systems that cannot confine commands.

use std::io;

fn unsupported() -> io::Error {
    io::Error::other("that needs Linux on x86-64 or ARM64")
}

pub(super) fn check() -> io::Result<()> {
    Err(unsupported())
}

/// No such value exists here.
#[cfg(unix)]
pub(crate) enum Confined {}

#[cfg(unix)]
impl Confined {
    pub(crate) fn start<T>(_: super::Cell, _: impl FnOnce() -> io::Result<T>) -> io::Result<(T, Confined)> {
        Err(unsupported())
    }

    pub(crate) fn breach(&mut self, _: &[i32]) -> Option<String> {
        match *self {}
    }

    pub(crate) fn kill(&self, _: &[i32]) {
        match *self {}
    }
}
