//! The permanent id of a node: `identity.json`, written once.

use std::fs;

use mutirao_wire::ServerId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::state_dir::io_error;
use super::{DataDir, Keyring, StateDir, StateError, dialects, disk, group, jobs, reserve};

pub(super) const IDENTITY: &str = "identity.json";

/// The state files whose modification times [`StateDir::age`] checks, and which `--fresh` deletes. The job and group
/// logs are not listed, because they have their own directories.
pub(super) const FILES: [&str; 4] = [IDENTITY, dialects::DIALECTS, jobs::BOOT, reserve::RESERVE];

/// The format version that this program writes and reads.
const FORMAT: u64 = 1;

#[derive(Serialize, Deserialize)]
struct IdentityFile {
    format: u64,
    server_id: String,
}

impl StateDir {
    /// The stored id, or `None` in a new directory.
    ///
    /// A damaged or unreadable file is an error and is not changed: a silently replaced id would leave a dead server
    /// in every peer's registry.
    pub fn identity(&self) -> Result<Option<ServerId>, StateError> {
        let file = self.path().join(IDENTITY);
        let text = match self.keyring.as_ref().map(Keyring::content) {
            Some(text) => (!text.is_empty()).then(|| text.into_bytes()),
            None => disk::if_found(fs::read(&file)).map_err(io_error("read", &file))?,
        };
        let Some(text) = text else { return Ok(None) };
        parse(&text).map(Some).map_err(|what| StateError::Damaged { file, what })
    }

    /// Creates a new id, a UUID v4, and stores it durably.
    pub fn create_identity(&self) -> Result<ServerId, StateError> {
        let server_id = StateDir::ephemeral_identity();
        let content = IdentityFile { format: FORMAT, server_id: server_id.as_str().to_owned() };
        let written = match &self.keyring {
            Some(keyring) => keyring.update(|ring| ring.content = format!("{}\n", serde_json::json!(content))),
            None => DataDir::plain(self.path()).replace_json(IDENTITY, &content),
        };
        written.map_err(io_error("write", &self.path().join(IDENTITY)))?;
        Ok(server_id)
    }

    /// Deletes all state (`--fresh`), including jobs, group membership and damaged files. The `lock` and `mark` files
    /// are kept.
    pub fn discard(&self) -> Result<(), StateError> {
        // Remove the logs before the id: a node with a new id refuses logs of the old one.
        for log in [group::GROUP, jobs::JOBS, super::history::HISTORY, super::values::VALUES]
            .map(|name| self.path().join(name))
        {
            disk::if_found(fs::remove_dir_all(&log)).map_err(io_error("remove", &log))?;
        }
        for name in
            [super::course::FILE, super::credit::FILE, super::guests::FILE, super::peers::FILE, group::PROTECTED]
                .into_iter()
                .chain(FILES)
        {
            let file = self.path().join(name);
            let removed = match self.keyring.as_ref().filter(|_| name == IDENTITY) {
                // Keep the keyring, which is needed to read the revoked tokens.
                Some(keyring) => keyring.update(|ring| ring.content.clear()),
                None => disk::if_found(fs::remove_file(&file)).map(drop),
            };
            removed.map_err(io_error("remove", &file))?;
        }
        mutirao_os::sync_dir(self.path()).map_err(io_error("sync", self.path()))
    }

    /// A new id for a node that stores nothing (`--ephemeral`).
    pub fn ephemeral_identity() -> ServerId {
        ServerId::new(Uuid::new_v4().to_string()).expect("a uuid is 36 printable characters")
    }
}

fn parse(text: &[u8]) -> Result<ServerId, String> {
    // Check the format first: another format may have other fields.
    let value: serde_json::Value = serde_json::from_slice(text).map_err(|error| format!("not JSON ({error})"))?;
    if !value.is_object() {
        return Err("not a JSON object".to_owned());
    }
    if let Some(format) = value.get("format").filter(|format| **format != FORMAT) {
        return Err(format!("format is {format}; this version reads format {FORMAT}"));
    }
    let content: IdentityFile = serde_json::from_value(value).map_err(|error| error.to_string())?;
    let uuid = Uuid::parse_str(&content.server_id)
        .map_err(|_| format!("server_id is `{}`; expected a uuid", content.server_id.escape_debug()))?;
    Ok(ServerId::new(uuid.to_string()).expect("a uuid is 36 printable characters"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dir() -> (tempfile::TempDir, StateDir) {
        let base = tempfile::tempdir().unwrap();
        let dir = StateDir::open(base.path(), "127.0.0.1:9101".parse().unwrap()).unwrap();
        (base, dir)
    }

    #[test]
    fn an_id_survives_a_restart() {
        let (base, dir) = dir();
        assert_eq!(dir.identity().unwrap(), None);
        let id = dir.create_identity().unwrap();
        drop(dir);
        let again = StateDir::open(base.path(), "127.0.0.1:9101".parse().unwrap()).unwrap();
        assert_eq!(again.identity().unwrap(), Some(id));
    }

    #[test]
    fn a_damaged_file_is_named_explained_and_kept() {
        let (_base, dir) = dir();
        let file = dir.path().join(IDENTITY);
        for (text, what) in [
            ("", "not JSON"),
            ("{\"format\":1,", "not JSON"),
            ("\u{fffd}", "not JSON"),
            ("{\"format\":1}", "server_id"),
            ("{\"server_id\":\"550e8400-e29b-41d4-a716-446655440000\"}", "format"),
            ("{\"format\":2,\"id\":7}", "format is 2; this version reads format 1"),
            ("{\"format\":1,\"server_id\":\"S1\"}", "expected a uuid"),
            ("{\"format\":1,\"server_id\":7}", "expected a string"),
            ("[]", "not a JSON object"),
        ] {
            fs::write(&file, text).unwrap();
            let error = dir.identity().unwrap_err();
            assert!(matches!(error, StateError::Damaged { .. }), "{text}: {error:?}");
            let error = error.to_string();
            assert!(error.contains(what) && error.contains(IDENTITY) && error.contains("--fresh"), "{text}: {error}");
            assert_eq!(fs::read_to_string(&file).unwrap(), text);
        }
    }

    #[test]
    fn an_unreadable_file_does_not_create_a_new_identity() {
        let (_base, dir) = dir();
        fs::create_dir(dir.path().join(IDENTITY)).unwrap();
        let error = dir.identity().unwrap_err();
        assert!(matches!(error, StateError::Io { action: "read", .. }), "{error:?}");
    }

    #[test]
    fn fresh_discards_damaged_files_and_accepts_an_empty_directory() {
        let (_base, dir) = dir();
        dir.discard().unwrap();
        for name in FILES {
            fs::write(dir.path().join(name), "half a fi").unwrap();
        }
        for log in [group::GROUP, jobs::JOBS] {
            fs::create_dir(dir.path().join(log)).unwrap();
            fs::write(dir.path().join(log).join(format!("{log}-00000001.log")), "half a fi").unwrap();
        }
        dir.discard().unwrap();
        assert_eq!(dir.identity().unwrap(), None);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "only the lock and the mark are left");
    }
}
