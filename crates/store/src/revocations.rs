//! Stores the revoked access tokens in `revoked.json`. `--fresh` keeps this file, because the cluster secret stays the
//! same and the tokens would otherwise be valid again.

use std::io;

use mutirao_auth::Revocations;
use serde::{Deserialize, Serialize};

use super::DataDir;

pub(super) const FILE: &str = "revoked.json";
const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct RevocationsFile {
    format: u32,
    tokens: Revocations,
}

/// Reads the list, which is empty if there is no file. A damaged file is an error, because ignoring it would make
/// revoked tokens valid again.
pub fn load(dir: &DataDir) -> io::Result<Revocations> {
    let path = dir.join(FILE);
    let why = match dir.read(FILE).map(|bytes| bytes.map(|bytes| serde_json::from_slice(&bytes))) {
        Ok(None) => return Ok(Revocations::default()),
        Ok(Some(Ok(RevocationsFile { format: FORMAT, tokens }))) => return Ok(tokens),
        Ok(Some(Ok(RevocationsFile { format, .. }))) => format!("the file has format {format}; expected {FORMAT}"),
        Ok(Some(Err(error))) => error.to_string(),
        Err(error) => error.to_string(),
    };
    let advice = "repair it, or delete it so that this node gets the revoked tokens from its peers";
    Err(io::Error::other(format!("cannot read {}: {why}; {advice}", path.display())))
}

/// Replaces the list atomically and durably.
pub fn save(dir: &DataDir, tokens: Revocations) -> io::Result<()> {
    dir.replace_json(FILE, &RevocationsFile { format: FORMAT, tokens })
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
