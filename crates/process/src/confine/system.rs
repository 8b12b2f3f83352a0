//! Takes the place of `linux` on the systems that cannot confine commands.

use std::io;

fn unsupported() -> io::Error {
    io::Error::other("that needs Linux on x86-64 or ARM64")
}

pub(super) fn check() -> io::Result<()> {
    Err(unsupported())
}

pub(super) fn try_namespaces() -> io::Result<()> {
    Err(unsupported())
}

pub(super) fn excuse(_: &super::Cell, _: &std::path::Path) {}

pub(super) fn doubts(_: &super::Cell) -> Vec<super::Doubt> {
    Vec::new()
}

pub(super) fn denied_path(_: &super::Cell) -> Option<std::path::PathBuf> {
    None
}

#[cfg(unix)]
pub(crate) mod namespaces {
    pub(crate) fn make(_: bool) -> std::io::Result<()> {
        Err(super::unsupported())
    }

    pub(crate) fn move_in() -> std::io::Result<()> {
        Err(super::unsupported())
    }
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

    pub(crate) fn finish(self) -> (Option<String>, Vec<super::Doubt>) {
        match self {}
    }

    pub(crate) fn kill(&self, _: &[i32]) {
        match *self {}
    }
}
