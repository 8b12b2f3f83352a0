//! Watches the start of a program, and records it if the sandbox is about to prevent or change that.

use std::fs::File;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Mode, OFlags, fstat, open};

use super::caller::{Caller, path_in, path_of};
use super::{denials, opening, paths};
use crate::confine::Doubt;

/// The kernel follows this many interpreters, which it opens without a system call.
const MAX_INTERPRETERS: usize = 5;

pub(super) fn watch(caller: &Caller<'_>, from: u64, program: PathBuf) {
    let mut next = interpreter_of(caller, from, &program);
    for _ in 0..MAX_INTERPRETERS {
        next = next.and_then(|path| interpreter_of(caller, libc::AT_FDCWD as u64, &path));
    }
}

/// Checks one executable, and returns the next one that the kernel needs for it.
fn interpreter_of(caller: &Caller<'_>, from: u64, path: &Path) -> Option<PathBuf> {
    let Ok((file, real)) = caller.resolve(from, path, false) else {
        denials::doubt(caller, &opening::hidden(caller, from, path)?, false);
        return None;
    };
    let mode = fstat(&file).ok()?.st_mode;
    if !FileType::from_raw_mode(mode).is_file() || mode & 0o111 == 0 {
        return None;
    }
    let gains_rights = mode & (libc::S_ISUID | libc::S_ISGID) != 0;
    if gains_rights || !paths::allows(&caller.task.cell, &file, &real, false) {
        caller.task.doubt(Doubt::File(real.display().to_string()));
        return None;
    }
    let head = head_of(&file)?;
    if head.starts_with(b"\x7fELF\x01") {
        caller.task.doubt(Doubt::Call("of a 32-bit program".into()));
    }
    interpreter_in(&head).map(Path::to_owned)
}

fn head_of(file: &OwnedFd) -> Option<[u8; 4096]> {
    let mut head = [0; 4096];
    let mut file = File::from(open(path_of(file), OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()).ok()?);
    file.read(&mut head).is_ok_and(|count| count > 0).then_some(head)
}

/// The path after `#!`, or the loader of a 64-bit ELF file.
fn interpreter_in(head: &[u8]) -> Option<&Path> {
    if let Some(line) = head.strip_prefix(b"#!") {
        return line.trim_ascii_start().split(u8::is_ascii_whitespace).next().map(path_in);
    }
    if !head.starts_with(b"\x7fELF\x02") {
        return None;
    }
    let follow = |offset: &[u8]| head.get(usize::from_ne_bytes(*offset.first_chunk()?)..);
    let count = u16::from_ne_bytes(*head.get(56..)?.first_chunk()?);
    let mut segments = follow(&head[32..])?.chunks_exact(size_of::<libc::Elf64_Phdr>()).take(count.into());
    follow(&segments.find(|segment| segment.starts_with(&libc::PT_INTERP.to_ne_bytes()))?[8..]).map(path_in)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interpreter_is_found_in_scripts_and_binaries_and_a_truncated_header_has_none() {
        assert_eq!(interpreter_in(b"#! /opt/perl -w\n"), Some(Path::new("/opt/perl")));
        let shell = std::fs::read("/bin/sh").unwrap();
        assert!(interpreter_in(&shell).unwrap().is_file());
        assert!((0..128).all(|length| interpreter_in(&shell[..length]).is_none()));
    }
}
