//! Recognises credentials: mutirão's own, which are never uploaded as part of a directory, and the known kinds of other
//! programs, which leave the lab only if the user names them.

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

/// The maximum size of a file that is searched for a private key or a web token.
const MAX_SEARCHED_BYTES: u64 = 16 << 10;

/// The names of files and directories in which programs keep credentials. Each also stands for `NAME.SUFFIX`.
const KNOWN_NAMES: &str = ".env .envrc .renviron .netrc _netrc .npmrc .pypirc .pgpass .my.cnf .htpasswd .s3cfg .boto \
    .ssh .aws .azure .gnupg .kube .docker kaggle.json rclone.conf kubeconfig secrets.py secret.py";

/// The name endings of keys, key stores and files of variables.
const KNOWN_ENDINGS: &str =
    ".env .key .p12 .pfx .ppk .jks .keystore .keytab .kdbx .ngc id_rsa id_dsa id_ecdsa id_ed25519";

/// The extensions of code, whose name says what it handles rather than what it holds.
const CODE_EXTENSIONS: &str = "py pyc pyi pyx so pyd dylib c h cpp js html smk";

/// Whether a file at this relative path usually holds a password, a token or a key.
pub fn has_credential_name(path: &Path) -> bool {
    let is_code = path.extension().is_some_and(|own| CODE_EXTENSIONS.split(' ').any(|extension| own == extension));
    path.iter().map(|part| part.to_string_lossy().to_lowercase()).any(|name| {
        let stem = name.trim_start_matches('.').split('.').next().unwrap_or_default();
        let words = Vec::from_iter(stem.split(|it: char| !it.is_ascii_alphabetic()).filter(|word| !word.is_empty()));
        let is_among = |word: &&str, known: &str| known.split(' ').any(|it| it == *word);
        let says_so = words.iter().any(|word| is_among(word, "secret secrets credential credentials apikey"))
            || words.windows(2).any(|pair| matches!(pair, ["api" | "access" | "private", "key" | "keys"]))
            // `token_ids.csv` and `password_rules.txt` are only about these.
            || words.last().is_some_and(|word| is_among(word, "token password passwords passwd netrc renviron"));
        let is_known = |known| name.strip_prefix(known).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'));
        KNOWN_NAMES.split(' ').any(is_known)
            || KNOWN_ENDINGS.split(' ').any(|ending| name.ends_with(ending))
            || says_so && !is_code
    })
}

/// Whether the file at `path` is a known kind of credential, by its relative `name` or by its content.
pub(super) fn may_hold_credential(path: &Path, name: &Path) -> bool {
    let Ok(found) = path.metadata() else { return has_credential_name(name) };
    if found.is_dir() {
        // A directory `credentials` may be a package of ordinary code, so its files are judged one by one.
        return is_credential(path, &found);
    }
    let is_searched = found.is_file() && found.len() <= MAX_SEARCHED_BYTES;
    has_credential_name(name)
        || is_credential(path, &found)
        || is_searched && fs::read(path).is_ok_and(|bytes| contains_credential(&String::from_utf8_lossy(&bytes)))
}

/// Whether a text has a private key or a JSON web token, or is a lab's secret.
fn contains_credential(text: &str) -> bool {
    let is_base64 = |it: char| it.is_ascii_alphanumeric() || "+/_-".contains(it);
    let has_key = ["PRIVATE KEY-----", "PRIVATE KEY BLOCK-----"].iter().flat_map(|mark| text.split(mark).skip(1)).any(
        // Code that only recognises keys has the mark without the data.
        |rest| rest.split(|it| !is_base64(it)).take(16).any(|word| word.len() >= 60),
    );
    let is_web_token = |word: &str| {
        let parts = Vec::from_iter(word.split('.'));
        parts.windows(3).any(|it| it[0].starts_with("eyJ") && it[1].starts_with("eyJ") && !it[2].is_empty())
    };
    has_key || is_lab_secret(text.trim()) || text.split(|it| !is_base64(it) && it != '.').any(is_web_token)
}

fn is_lab_secret(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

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
    name.contains("secret") && is_lab_secret(text) || AnyClaims::inspect(&Token::new(text)).is_ok()
}

fn real_state_directory() -> Option<&'static Path> {
    static REAL: OnceLock<PathBuf> = OnceLock::new();
    if REAL.get().is_none() {
        // The state directory may not exist yet, so a failure is not cached.
        let _: Result<(), _> = REAL.set(fs::canonicalize(state_directory().ok()?).ok()?);
    }
    REAL.get().map(PathBuf::as_path)
}
