//! Watches `exec` calls, and records a violation if the sandbox is about to deny one or change its effect.

use std::fs::File;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Mode, OFlags, fstat, open};

use super::caller::{SyscallCaller, fd_path, parse_c_path};
use super::{denials, file_access, paths};
use crate::sandbox::SandboxViolation;

/// The maximum number of nested interpreters that the kernel follows. It opens them without a visible system call.
const MAX_INTERPRETERS: usize = 5;

pub(super) fn watch(caller: &SyscallCaller<'_>, dir_fd: u64, program: PathBuf) {
    let mut next = check_executable(caller, dir_fd, &program);
    for _ in 0..MAX_INTERPRETERS {
        next = next.and_then(|path| check_executable(caller, libc::AT_FDCWD as u64, &path));
    }
}

/// Records a violation if the sandbox will deny this executable or change how it runs. Otherwise returns its
/// interpreter, if it has one.
fn check_executable(caller: &SyscallCaller<'_>, dir_fd: u64, path: &Path) -> Option<PathBuf> {
    let Ok((file, real)) = caller.resolve(dir_fd, path, false) else {
        denials::record_violation(caller, &file_access::hidden_host_path(caller, dir_fd, path)?, false);
        return None;
    };
    let mode = fstat(&file).ok()?.st_mode;
    if !FileType::from_raw_mode(mode).is_file() || mode & 0o111 == 0 {
        return None;
    }
    let is_setid = mode & (libc::S_ISUID | libc::S_ISGID) != 0;
    if is_setid || !paths::allows(&caller.state.sandbox, &file, &real, false) {
        caller.state.record_violation(SandboxViolation::File(real.display().to_string()));
        return None;
    }
    let head = read_header(&file)?;
    if head.starts_with(b"\x7fELF\x01") {
        caller.state.record_violation(SandboxViolation::Syscall("of a 32-bit program".into()));
    }
    parse_interpreter(&head).map(Path::to_owned)
}

fn read_header(file: &OwnedFd) -> Option<[u8; 4096]> {
    let mut head = [0; 4096];
    let mut file = File::from(open(fd_path(file), OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()).ok()?);
    file.read(&mut head).is_ok_and(|count| count > 0).then_some(head)
}

/// The path after `#!`, or the loader of a 64-bit ELF file.
fn parse_interpreter(head: &[u8]) -> Option<&Path> {
    if let Some(line) = head.strip_prefix(b"#!") {
        return line.trim_ascii_start().split(u8::is_ascii_whitespace).next().map(parse_c_path);
    }
    if !head.starts_with(b"\x7fELF\x02") {
        return None;
    }
    let follow = |offset: &[u8]| head.get(usize::from_ne_bytes(*offset.first_chunk()?)..);
    let count = u16::from_ne_bytes(*head.get(56..)?.first_chunk()?);
    let (headers, _) = follow(&head[32..])?.as_chunks::<{ size_of::<libc::Elf64_Phdr>() }>();
    let mut segments = headers.iter().take(count.into());
    follow(&segments.find(|segment| segment.starts_with(&libc::PT_INTERP.to_ne_bytes()))?[8..]).map(parse_c_path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interpreter_is_found_in_scripts_and_binaries_and_a_truncated_header_has_none() {
        assert_eq!(parse_interpreter(b"#! /opt/perl -w\n"), Some(Path::new("/opt/perl")));
        let shell = std::fs::read("/bin/sh").unwrap();
        assert!(parse_interpreter(&shell).unwrap().is_file());
        assert!((0..128).all(|length| parse_interpreter(&shell[..length]).is_none()));
    }
}
