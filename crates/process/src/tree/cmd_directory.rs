//! The working directory of a command on Windows.
//!
//! `cmd.exe` treats any path that starts with two backslashes as a network path. Given such a working directory, it
//! prints a warning and runs the command in `C:\Windows`.

use std::ffi::OsStr;
use std::io;
use std::path::Path;

/// Returns `dir` in a form that `program` accepts as its working directory.
///
/// # Errors
/// Fails if the program is `cmd.exe` or a batch script, and the directory has no drive letter.
pub(super) fn usable<'a>(program: &OsStr, dir: &'a Path) -> io::Result<&'a Path> {
    let text = dir.to_string_lossy();
    if !matches!(text.as_bytes(), [b'\\' | b'/', b'\\' | b'/', ..]) || !is_run_by_cmd(program) {
        return Ok(dir);
    }
    let plain = dir.to_str().and_then(|text| text.strip_prefix(r"\\?\"));
    plain.filter(|plain| plain.get(1..3) == Some(r":\")).map(Path::new).ok_or_else(|| {
        io::Error::other(format!(
            "cmd.exe cannot work in the network directory {text}; give it a drive letter with `net use`, and name it by that"
        ))
    })
}

fn is_run_by_cmd(program: &OsStr) -> bool {
    let path = program.to_string_lossy().to_ascii_lowercase();
    let name = path.rsplit(['\\', '/']).next().unwrap_or_default();
    matches!(name, "cmd" | "cmd.exe") || name.ends_with(".bat") || name.ends_with(".cmd")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory(program: &str, dir: &str) -> Result<String, String> {
        let found = usable(OsStr::new(program), Path::new(dir));
        found.map(|dir| dir.display().to_string()).map_err(|error| error.to_string())
    }

    #[test]
    fn the_verbatim_prefix_is_stripped_from_a_drive_path_for_cmd() {
        for dir in [r"\\?\C:\jobs\1", r"C:\jobs\1"] {
            assert_eq!(directory("cmd", dir).unwrap(), r"C:\jobs\1");
        }
    }

    #[test]
    fn only_cmd_and_its_scripts_are_refused_a_network_directory() {
        for dir in [r"\\lab\home\ana", r"\\?\UNC\lab\home\ana", "//lab/home/ana"] {
            for program in ["cmd", r"C:\Windows\System32\CMD.EXE", "build.bat", r"tools\run.cmd"] {
                assert!(directory(program, dir).unwrap_err().contains("net use"), "{program} in {dir}");
            }
            assert_eq!(directory("python", dir).unwrap(), dir);
        }
    }
}
