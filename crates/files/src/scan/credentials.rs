//! Recognises mutirão's own credentials, so that they are never uploaded as part of a directory.

use std::fs::{self, Metadata};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use mutirao_auth::AnyClaims;
use mutirao_os::{FileStamp, state_directory};
use mutirao_wire::Token;

/// The contents of the token, secret and private key files that this process uses.
pub static CREDENTIALS_IN_USE: OnceLock<Vec<Vec<u8>>> = OnceLock::new();

/// The maximum size of a token, secret or key.
const MAX_BYTES: u64 = 8 << 10;

/// Whether the path is the state directory, a lab directory inside it, or a file that contains a token, secret or key.
pub(super) fn is_credential(path: &Path, found: &Metadata) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    if found.is_dir() {
        let real = fs::canonicalize(path).unwrap_or_default();
        let is_lab = |state| {
            real.parent() == Some(state) && real.file_name().is_some_and(|it| it.as_encoded_bytes().starts_with(b"lab"))
        };
        return real_state_directory().is_some_and(|state| real == state || is_lab(state));
    }
    if !found.is_file() || found.len() > MAX_BYTES {
        return false;
    }
    let is_copy_of = |used: &Vec<u8>| used.len() as u64 == found.len() && fs::read(path).is_ok_and(|own| own == *used);
    if CREDENTIALS_IN_USE.get().into_iter().flatten().any(is_copy_of) {
        return true;
    }
    // Read only the files that look like credentials. Reading every small file would defeat the hash cache.
    let is_suspect = FileStamp::of(found).mode & 0o077 == 0 || name.contains("token") || name.contains("secret");
    let Some(Ok(text)) = is_suspect.then(|| fs::read_to_string(path)) else { return false };
    let text = text.trim();
    let is_secret = name.contains("secret") && text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_secret || AnyClaims::inspect(&Token::new(text)).is_ok()
}

fn real_state_directory() -> Option<&'static Path> {
    static REAL: OnceLock<PathBuf> = OnceLock::new();
    if REAL.get().is_none() {
        // The state directory may not exist yet, so a failure is not cached.
        let _: Result<(), _> = REAL.set(fs::canonicalize(state_directory().ok()?).ok()?);
    }
    REAL.get().map(PathBuf::as_path)
}
