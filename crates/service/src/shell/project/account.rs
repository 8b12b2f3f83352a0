//! The home directory that `/etc/passwd` gives the worker's account. Java and SQLite use it instead of `HOME`.

use std::fs;
use std::path::{Path, PathBuf};

pub(super) const ACCOUNTS_FILE: &str = "/etc/passwd";

/// The worker's entry in the table of accounts.
pub(super) struct Account {
    table: String,
    entry: String,
}

impl Account {
    /// The account that owns `dir`, which the worker has created. `None` if only a directory service knows it.
    pub(super) fn owning(dir: &Path) -> Option<Account> {
        let id = owner_of(dir)?.to_string();
        let table = fs::read_to_string(ACCOUNTS_FILE).ok()?;
        let entry = table.lines().find(|line| line.split(':').nth(2) == Some(&id))?.to_owned();
        Some(Account { table, entry })
    }

    /// The table of accounts, in which this one has another home directory.
    pub(super) fn table_with_home(&self, home: &Path) -> Option<String> {
        let mut fields = Vec::from_iter(self.entry.split(':'));
        *fields.get_mut(5)? = home.to_str().filter(|home| !home.contains([':', '\n']))?;
        let own = fields.join(":") + "\n";
        Some(
            self.table
                .split_inclusive('\n')
                .map(|line| if line.trim_end() == self.entry { &own } else { line })
                .collect(),
        )
    }

    pub(super) fn home(&self) -> Option<PathBuf> {
        self.entry.split(':').nth(5).map(PathBuf::from).filter(|home| home.parent().is_some())
    }
}

#[cfg(unix)]
fn owner_of(dir: &Path) -> Option<u32> {
    dir.metadata().ok().map(|found| std::os::unix::fs::MetadataExt::uid(&found))
}

#[cfg(not(unix))]
fn owner_of(_: &Path) -> Option<u32> {
    None
}
