//! Replaces the `linux` module on systems without an observer.

use std::io;
use std::os::fd::BorrowedFd;
use std::process::Command;

use mutirao_primitives::observation::Observation;
use mutirao_primitives::time::Time;
use rustix::process::Pid;

use super::{ObserverFindings, ObserverSpec};
use crate::sandbox::SandboxSpec;

pub(crate) enum Observer {}

impl Observer {
    pub(crate) fn start(_: Command, _: ObserverSpec) -> io::Result<(Pid, Observer)> {
        Err(io::Error::other("the observer needs Linux on x86-64 or ARM64"))
    }

    pub(crate) fn for_sandbox(_: &Command, _: ObserverSpec, _: &SandboxSpec) -> io::Result<Observer> {
        Err(io::Error::other("the observer needs Linux on x86-64 or ARM64"))
    }

    pub(crate) fn child_signals(&self) -> Option<BorrowedFd<'_>> {
        match *self {}
    }

    pub(crate) fn on_status(&mut self, _: Pid, _: i32) -> bool {
        match *self {}
    }

    pub(crate) fn has_refused(&self) -> bool {
        match *self {}
    }

    pub(crate) fn next_notice(&self) -> Time {
        match *self {}
    }

    pub(crate) fn notice(&mut self, _: Time) -> Option<Observation> {
        match *self {}
    }

    pub(crate) fn take(&mut self, _: Option<ObserverSpec>) -> ObserverFindings {
        match *self {}
    }
}
