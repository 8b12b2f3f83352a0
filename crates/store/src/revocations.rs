//! Stores the revoked access tokens in `revoked.json`. `--fresh` keeps this file, because the cluster secret stays the
//! same and the tokens would otherwise be valid again.

use std::io;

use mutirao_auth::Revocations;
use serde::{Deserialize, Serialize};

use super::{DataDir, json_file};

pub(super) const FILE: &str = "revoked.json";

#[derive(Serialize, Deserialize)]
struct RevocationsFile {
    tokens: Revocations,
}

/// Reads the list, which is empty if there is no file. A damaged file is an error, because ignoring it would make
/// revoked tokens valid again.
pub fn load(dir: &DataDir) -> io::Result<Revocations> {
    let advice = "repair it, or delete it so that this node gets the revoked tokens from its peers";
    let stored = json_file::load(dir, FILE).map_err(|error| error.refuse_start(dir, FILE, advice))?;
    Ok(stored.map(|RevocationsFile { tokens }| tokens).unwrap_or_default())
}

/// Replaces the list atomically and durably.
pub fn save(dir: &DataDir, tokens: Revocations) -> io::Result<()> {
    json_file::save(dir, FILE, &RevocationsFile { tokens })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_read_and_anything_else_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let read =
            |text: &str| std::fs::write(dir.path().join(FILE), text).and_then(|()| load(&DataDir::plain(dir.path())));
        assert_eq!(read(r#"{"format":1,"tokens":{"a":5,"b":null}}"#).unwrap().iter().count(), 2);
        assert!(read(r#"{"format":2,"tokens":{}}"#).unwrap_err().to_string().contains("format 2"));
        assert!(read(r#"{"format":1,"tok"#).is_err());
    }
}
