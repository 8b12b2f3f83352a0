//! How often the master was started: `boot.json`. The count is the upper half of the job numbers, so that they never
//! repeat.

use serde::{Deserialize, Serialize};

use crate::state_dir::{io_error, unreadable};
use crate::{Dir, StateError};

/// Name of the file. It is outside the jobs directory, so that deleting the jobs does not reset the count.
pub(crate) const BOOT: &str = "boot.json";

/// The format version that this program writes and reads.
const FORMAT: u64 = 1;

#[derive(Serialize, Deserialize)]
struct BootFile {
    format: u64,
    boot: u32,
}

/// How often the master was started before; `None` if no start was counted here.
pub(super) fn read(dir: &Dir) -> Result<Option<u32>, StateError> {
    let file = dir.join(BOOT);
    let Some(text) = dir.read(BOOT).map_err(unreadable(&file))? else { return Ok(None) };
    let what = match serde_json::from_slice::<BootFile>(&text) {
        Ok(content) if content.format == FORMAT && content.boot > 0 => return Ok(Some(content.boot)),
        Ok(content) if content.format == FORMAT => "boot is 0; expected 1 or more".to_owned(),
        Ok(content) => format!("format is {}; this version reads format {FORMAT}", content.format),
        Err(error) => error.to_string(),
    };
    Err(StateError::Damaged { file, what })
}

/// Stores the count durably.
pub(super) fn write(dir: &Dir, boot: u32) -> Result<(), StateError> {
    dir.replace_json(BOOT, &BootFile { format: FORMAT, boot }).map_err(io_error("write", &dir.join(BOOT)))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_count_reads_back_and_a_damaged_one_is_refused_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(&Dir::plain(dir.path())).unwrap(), None);
        write(&Dir::plain(dir.path()), 7).unwrap();
        assert_eq!(fs::read_to_string(dir.path().join(BOOT)).unwrap(), "{\"format\":1,\"boot\":7}\n");
        assert_eq!(read(&Dir::plain(dir.path())).unwrap(), Some(7));
        for (text, what) in [
            ("", "EOF"),
            ("{\"format\":2,\"boot\":7}", "format is 2"),
            ("{\"format\":1,\"boot\":0}", "expected 1 or more"),
            ("{\"format\":1,\"boot\":-1}", "u32"),
        ] {
            fs::write(dir.path().join(BOOT), text).unwrap();
            let error = read(&Dir::plain(dir.path())).unwrap_err();
            assert!(matches!(error, StateError::Damaged { .. }), "{error:?}");
            assert!(error.to_string().contains(what), "{error}");
            assert_eq!(fs::read_to_string(dir.path().join(BOOT)).unwrap(), text);
        }
    }
}
