//! Recognises credentials by their names and contents: mutirão's own, which are never uploaded as part of a directory,
//! and the kinds of files that leave the lab only if the user names them.

use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use flate2::read::GzDecoder;
use memchr::{memchr_iter, memmem};
use mutirao_auth::AnyClaims;
use mutirao_os::{FileStamp, state_directory};
use mutirao_wire::Token;
use mutirao_wire::text::to_utf8;

use super::Withheld;

/// The contents of the token, secret and private key files that this process uses.
pub static CREDENTIALS_IN_USE: OnceLock<Vec<Vec<u8>>> = OnceLock::new();

/// The maximum size of a token, secret or key.
const MAX_BYTES: u64 = 8 << 10;

/// How much of the start of a binary file is searched, and how much of a text.
const SEARCHED_BYTES: u64 = 16 << 10;
const SEARCHED_TEXT_BYTES: u64 = 64 << 10;

/// The start of a backup, which is a tar file whose first entry has this name.
const BACKUP_START: &[u8] = b"mutirao-backup.json\0";

/// The length of the shortest invitation code.
const MIN_CODE_LEN: usize = 56;

/// A user name in a URL that is at least this long, and has a digit, is taken for a token.
const MIN_TOKEN_LEN: usize = 20;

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

/// What the content of the regular file at `path` shows it to be, whatever it is called. A file that cannot be read
/// counts as a credential.
/// `is_sent_in_git` means that jobs find it inside a `.git`, whatever its own path is.
pub(super) fn private_content(path: &Path, is_sent_in_git: bool) -> Option<Withheld> {
    let Ok(start) = searched_part(path) else { return Some(Withheld::Credential) };
    if is_backup(&start, path) {
        return Some(Withheld::Backup);
    }
    let text = to_utf8(start);
    if contains_credential(&text) {
        Some(Withheld::Credential)
    } else if contains_invitation(&text) {
        Some(Withheld::Invitation)
    } else if has_git_password(path, &text, is_sent_in_git) {
        Some(Withheld::GitPassword)
    } else {
        None
    }
}

fn searched_part(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?.take(SEARCHED_BYTES);
    let mut start = Vec::with_capacity(SEARCHED_BYTES as usize);
    file.read_to_end(&mut start)?;
    if file.limit() == 0 && !start.contains(&0) {
        // A repository's configuration grows with its branches, and is searched to its end.
        let is_whole = is_git_configuration(path);
        file.set_limit(if is_whole { u64::MAX } else { SEARCHED_TEXT_BYTES - SEARCHED_BYTES });
        file.read_to_end(&mut start)?;
    }
    Ok(start)
}

/// Whether the file at `path`, which begins with `start`, is a backup, perhaps one that the user has compressed.
fn is_backup(start: &[u8], path: &Path) -> bool {
    fn begins_so(mut content: impl Read) -> bool {
        let mut first = [0; BACKUP_START.len()];
        content.read_exact(&mut first).is_ok() && first == BACKUP_START
    }
    match start {
        [0x1f, 0x8b, ..] => begins_so(GzDecoder::new(start)),
        // A block of this format can be decoded only as a whole, and may be longer than `start`.
        [0x28, 0xb5, 0x2f, 0xfd, ..] => File::open(path).and_then(zstd::Decoder::new).is_ok_and(begins_so),
        _ => begins_so(start),
    }
}

/// Whether a text has a private key, a JSON web token or a credential of this process, or is a lab's secret.
fn contains_credential(text: &[u8]) -> bool {
    let is_base64 = |it: &u8| it.is_ascii_alphanumeric() || b"+/_-".contains(it);
    // Code that only recognises keys has the mark without the data.
    let has_data = |rest: &[u8]| rest.split(|it| !is_base64(it)).take(16).any(|word| word.len() >= 60);
    let has_key = [&b"PRIVATE KEY-----"[..], b"PRIVATE KEY BLOCK-----"]
        .into_iter()
        .any(|mark| memmem::find_iter(text, mark).any(|at| has_data(&text[at + mark.len()..])));
    let has_web_token = memmem::find_iter(text, b".eyJ").any(|at| {
        let header = text[..at].rsplit(|it| !is_base64(it)).next().unwrap_or_default();
        let claims = text[at + 1..].iter().take_while(|it| is_base64(it)).count();
        let is_signed = matches!(&text[at + 1 + claims..], [b'.', first, ..] if is_base64(first));
        is_signed && memmem::find(header, b"eyJ").is_some()
    });
    let mut in_use = CREDENTIALS_IN_USE.get().into_iter().flatten().map(|used| used.trim_ascii());
    has_key
        || has_web_token
        || str::from_utf8(text.trim_ascii()).is_ok_and(is_lab_secret)
        || in_use.any(|used| !used.is_empty() && memmem::find(text, used).is_some())
}

/// Whether a text has the `:PORT/CODE` of an invitation. The checksum does not matter, because a damaged code still has
/// the secret.
fn contains_invitation(text: &[u8]) -> bool {
    let is_base32 = |it: &u8| it.is_ascii_alphabetic() || (b'2'..=b'7').contains(it);
    memchr_iter(b'/', text).any(|at| {
        let digits = text[..at].iter().rev().take_while(|it| it.is_ascii_digit()).count();
        let has_port = digits > 0 && text[..at - digits].ends_with(b":");
        has_port && text.get(at + 1..at + 1 + MIN_CODE_LEN).is_some_and(|code| code.iter().all(is_base32))
    })
}

/// Whether this is the configuration of a repository, a submodule or a user.
fn is_git_configuration(path: &Path) -> bool {
    match path.file_name().and_then(|name| name.to_str()) {
        Some(".gitmodules" | ".gitconfig" | ".lfsconfig" | "config.worktree") => true,
        Some("config") => path.iter().any(|part| part == ".git") || path.with_file_name("HEAD").exists(),
        _ => false,
    }
}

/// Whether this is a file of Git with a password or a token. Its logs repeat the URLs that were typed.
fn has_git_password(path: &Path, text: &[u8], is_sent_in_git: bool) -> bool {
    let is_in = |name: &str| path.iter().any(|part| part == name);
    let is_configuration = is_git_configuration(path);
    let is_searched = is_configuration || !is_in("hooks") && !is_in("objects") && (is_in(".git") || is_sent_in_git);
    if !is_searched {
        return false;
    }
    let text = String::from_utf8_lossy(text).to_lowercase();
    text.split("://").skip(1).any(has_password_in_url) || is_configuration && text.lines().any(is_secret_setting)
}

/// Whether a URL has a password or a token. `rest` begins after its `://`.
fn has_password_in_url(rest: &str) -> bool {
    let authority = rest.split(['/', '\n', ' ', '\t']).next().unwrap_or_default();
    authority.rsplit_once('@').is_some_and(|(user, _)| {
        let has_password = user.split_once(':').is_some_and(|(_, password)| !password.is_empty());
        has_password || user.len() >= MIN_TOKEN_LEN && user.contains(|it: char| it.is_ascii_digit())
    })
}

/// Whether a line of Git's configuration, in lower case, sets a password, a token or an HTTP header.
fn is_secret_setting(line: &str) -> bool {
    let Some((key, value)) = line.split_once('=') else { return false };
    let key = key.rsplit(']').next().unwrap_or_default().trim();
    let says_so = ["password", "smtppass", "token", "secret"].iter().any(|end| key.ends_with(end));
    let is_secret = says_so || ["pass", "extraheader"].contains(&key) || key == "helper" && value.contains("password=");
    is_secret && !value.trim().is_empty()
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
