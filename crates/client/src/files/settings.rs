//! Reads the user's well-known settings files, with which the private home of a job in the lab starts.
//!
//! A file that is private, large or no text is left out. A job that looks for it then needs it like any other path.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{env, fs};

use mutirao_conventions::outside_paths::{SETTINGS_FILES, holds_variables};
use mutirao_conventions::variables::is_credential;
use mutirao_files::scan::InputPrivacy;
use mutirao_os::FileStamp;
use mutirao_os::observed::version_at;
use mutirao_wire::observation::{Version, escape_path};
use mutirao_wire::places::HomeSettings;

/// Each job's home gets a copy of all files, so they must be few and small.
const MAX_FILES: usize = 64;
const MAX_FILE_BYTES: u64 = 32 << 10;
const MAX_BYTES: usize = 256 << 10;

pub(crate) fn home_settings() -> Option<HomeSettings> {
    Some(HomeSettings { home: super::places::user_home()?, files: files_in(&env::home_dir()?) })
}

fn files_in(home: &Path) -> BTreeMap<String, (String, Version)> {
    let mut names = Vec::new();
    for name in SETTINGS_FILES.iter().map(PathBuf::from) {
        match fs::read_dir(home.join(&name)) {
            Ok(entries) => names.extend(entries.flatten().take(MAX_FILES).map(|entry| name.join(entry.file_name()))),
            Err(_) => names.push(name),
        }
    }
    names.retain(|name| home.join(name).metadata().is_ok_and(|it| it.is_file() && it.len() <= MAX_FILE_BYTES));
    let mut files = BTreeMap::new();
    let mut privacy = None;
    let mut is_public = |name: &Path| {
        // The name alone makes such a file private, although most hold only settings.
        if holds_variables(name) {
            FileStamp::at(home.join(name)).is_ok_and(|stamp| stamp.mode & 0o044 != 0)
        } else {
            privacy.get_or_insert_with(|| InputPrivacy::new(home, home)).judge(name).is_none()
        }
    };
    let mut bytes = 0;
    for name in names.into_iter().take(MAX_FILES) {
        let path = home.join(&name);
        let version = version_at(&path);
        if let Ok(text) = fs::read_to_string(&path)
            && bytes + text.len() <= MAX_BYTES
            && !text.lines().any(has_credential)
            && is_public(&name)
        {
            bytes += text.len();
            files.insert(escape_path(&name), (text, version));
        }
    }
    files
}

/// Whether a line gives a value to a name that is a credential's, or has a word that looks like one.
fn has_credential(line: &str) -> bool {
    let is_in_name = |letter: char| letter.is_alphanumeric() || letter == '_';
    let is_punctuation = |letter: char| letter.is_whitespace() || "\"'(),;=<-".contains(letter);
    let is_secret = |(at, sign): (usize, &str)| {
        let name = line[..at].rsplit(|letter| !is_in_name(letter)).find(|word| !word.is_empty());
        is_credential(name.unwrap_or_default(), line[at + sign.len()..].trim_matches(is_punctuation))
    };
    let mut words = line.split(|letter| letter != '-' && is_punctuation(letter));
    line.match_indices(['=', ':', '<']).any(is_secret) || words.any(|word| is_credential("", word))
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn settings_are_sent_unless_they_hold_a_credential() {
        let home = tempfile::tempdir().unwrap();
        fs::create_dir_all(home.path().join(".config/dask")).unwrap();
        fs::write(home.path().join(".config/dask/a.yaml"), "chunk: 1\n").unwrap();
        fs::write(home.path().join(".bashrc"), "").unwrap();
        let is_sent = |text: &str| {
            fs::write(home.path().join(".gitconfig"), text).unwrap();
            let files = files_in(home.path());
            assert!(files.contains_key(".config/dask/a.yaml") && !files.contains_key(".bashrc"));
            files.contains_key(".gitconfig")
        };
        assert!(is_sent("[user]\n name = Ana\n signingkey = AB12\n[credential]\n helper = store\n"));
        assert!(is_sent("options(repos = c(CRAN = \"https://cloud.r-project.org\"), digits = 3)\nkeymap.save: s\n"));
        for text in [
            "[github]\n token = abc\n",
            "[url \"https://ana:secret@example.org/\"]\n",
            "extraheader = Authorization: Bearer abc",
            "Sys.setenv(CENSUS_API_KEY = \"abc\")",
            "password <- 'abc'",
            "login('ghp_01234567890123456789')",
        ] {
            assert!(!is_sent(text), "{text}");
        }
    }

    #[test]
    fn the_variables_of_r_are_sent_only_if_none_can_be_a_secret() {
        use std::os::unix::fs::PermissionsExt;

        let home = tempfile::tempdir().unwrap();
        let file = home.path().join(".Renviron");
        for (text, mode, is_sent) in [("TZ=UTC", 0o644, true), ("TZ=UTC", 0o600, false), ("API_KEY=a", 0o644, false)] {
            fs::write(&file, text).unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(files_in(home.path()).contains_key(".Renviron"), is_sent, "{text} {mode:o}");
        }
    }
}
