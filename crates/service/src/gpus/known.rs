//! Remembers a lab worker's cards across restarts, so that one which is gone after a boot is missed.
//!
//! The file is `{"format":1,"cards":[{"index":0,"uuid":"...","model":"..."}]}`. The machine's owner accepts a loss by
//! deleting it, which `up` does. A file that cannot be read counts as empty, and one that cannot be written is logged.

use std::path::PathBuf;
use std::{fs, io};

use serde::{Deserialize, Serialize};

/// The name of the file, in the parent of the worker's state directory.
pub const KNOWN_CARDS_FILE: &str = "gpus.json";

const FORMAT: u64 = 1;

/// A card that the worker has had, identified by its UUID.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct KnownCard {
    pub(super) index: u32,
    pub(super) uuid: String,
    pub(super) model: String,
}

#[derive(Serialize, Deserialize)]
struct KnownCardsFile {
    format: u64,
    cards: Vec<KnownCard>,
}

/// The saved cards, and the file that holds them.
pub(super) struct KnownCards {
    path: PathBuf,
    /// The cards that were last saved, or that could not be.
    pub(super) cards: Vec<KnownCard>,
    is_on_disk: bool,
}

impl KnownCards {
    pub(super) fn load(path: PathBuf) -> KnownCards {
        let content = fs::read(&path).ok().and_then(|bytes| serde_json::from_slice::<KnownCardsFile>(&bytes).ok());
        let cards = content.filter(|content| content.format == FORMAT).map(|content| content.cards);
        KnownCards { path, is_on_disk: cards.is_some(), cards: cards.unwrap_or_default() }
    }

    /// Whether the file has been deleted since the last call.
    pub(super) fn take_reset(&mut self) -> bool {
        let is_reset = self.is_on_disk && fs::exists(&self.path).is_ok_and(|exists| !exists);
        if is_reset {
            self.is_on_disk = false;
            self.cards.clear();
        }
        is_reset
    }

    /// Writes the file if the cards have changed.
    pub(super) fn save(&mut self, cards: Vec<KnownCard>) {
        if cards == self.cards {
            return;
        }
        self.cards = cards;
        match self.write() {
            Ok(()) => self.is_on_disk = true,
            Err(error) => {
                log::warn!("{}: {error}; a GPU that is lost at the next boot goes unnoticed", self.path.display())
            }
        }
    }

    fn write(&self) -> io::Result<()> {
        let content = serde_json::to_vec(&KnownCardsFile { format: FORMAT, cards: self.cards.clone() })?;
        mutirao_os::replace(self.path.parent().ok_or(io::ErrorKind::NotFound)?, KNOWN_CARDS_FILE, &content)
    }
}
