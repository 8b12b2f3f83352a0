//! Stubs that replace the `linux` module on systems without a sandbox.

use std::io;

fn unsupported() -> io::Error {
    io::Error::other("the sandbox needs Linux on x86-64 or ARM64")
}

pub(super) fn check() -> io::Result<()> {
    Err(unsupported())
}

pub(super) fn try_namespaces() -> io::Result<()> {
    Err(unsupported())
}

pub(super) fn ignore_path(_: &super::SandboxSpec, _: &std::path::Path) {}

pub(super) fn violations(_: &super::SandboxSpec) -> [Vec<super::SandboxViolation>; 2] {
    Default::default()
}

pub(super) fn lasting_denied_path(_: &super::SandboxSpec) -> Option<std::path::PathBuf> {
    None
}

pub(super) fn denied_path(_: &super::SandboxSpec) -> Option<std::path::PathBuf> {
    None
}

#[cfg(unix)]
pub(crate) mod namespaces {
    pub(crate) fn create(_: bool) -> std::io::Result<()> {
        Err(super::unsupported())
    }

    pub(crate) fn init_child() -> std::io::Result<()> {
        Err(super::unsupported())
    }
}

/// Uninhabited, because no sandbox can start on this system.
#[cfg(unix)]
pub(crate) enum ActiveSandbox {}

#[cfg(unix)]
impl ActiveSandbox {
    pub(crate) fn start<T>(
        _: super::SandboxSpec,
        _: u32,
        _: Option<&crate::observer::Observer>,
        _: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<(T, ActiveSandbox)> {
        Err(unsupported())
    }

    pub(crate) fn exceeded_limit(&mut self, _: &[i32]) -> Option<String> {
        match *self {}
    }

    pub(crate) fn finish(self) -> super::SandboxFindings {
        match self {}
    }

    pub(crate) fn kill(&self, _: &[i32]) {
        match *self {}
    }
}
