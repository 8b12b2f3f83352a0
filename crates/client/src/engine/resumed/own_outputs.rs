//! Finds the files that receive what this process prints. The shell changes them when the user repeats a command.

use std::fs::{self, Metadata};
use std::path::{Path, PathBuf};

/// The files to which standard output and error are redirected, and on Linux those of a `tee` that reads them.
pub(super) fn own_outputs() -> Vec<Metadata> {
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let streams = ["/proc/self/fd/1", "/proc/self/fd/2"].into_iter().filter_map(|path| fs::read_link(path).ok());
    let pipes = Vec::from_iter(streams.filter(|target| target.as_os_str().as_encoded_bytes().starts_with(b"pipe:")));
    let mut paths = vec![PathBuf::from("/dev/stdout"), "/dev/stderr".into()];
    for process in entries("/proc".as_ref()) {
        if fs::read_link(process.join("fd/0")).is_ok_and(|input| pipes.contains(&input)) {
            paths.extend(entries(&process.join("fd")));
        }
    }
    paths.iter().filter_map(|path| path.metadata().ok()).filter(Metadata::is_file).collect()
}
