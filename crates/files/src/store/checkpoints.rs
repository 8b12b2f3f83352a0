//! The checkpoints of a job are a series of folders. Their names order them, so one that arrives late replaces no newer
//! one. Only the newest stay records, and the files of the others go with the next trim.

use std::io;
use std::time::UNIX_EPOCH;

use mutirao_sorted::Order;
use mutirao_wire::checkpoint::{INHERITED, rank_of};

use super::index::Index;
use super::{Folder, Store};

/// The one before the newest stays for the downloads and backups that are reading it, and in case of damage.
const KEPT: usize = 2;

impl Index {
    /// The folders of a series, the newest first.
    fn series(&self, set: &str, series: &str) -> Vec<Folder> {
        let from_first = self.records.range((set.to_owned(), series.to_owned())..);
        let records = from_first.take_while(|((own, folder), _)| own == set && folder.starts_with(series));
        let mut folders = Vec::from_iter(records.map(|((set, folder), record)| Folder {
            set: set.clone(),
            folder: folder.clone(),
            roots: record.roots.clone(),
        }));
        folders.order_by_key(|it| std::cmp::Reverse(rank_of(&it.folder).map(|(_, rank)| rank)));
        folders
    }

    /// Ends the records that are one too many since this folder was added.
    pub(super) fn outdate_checkpoints(&mut self, set: &str, folder: &str) {
        let Some((series, _)) = rank_of(folder) else { return };
        for old in self.series(set, series).into_iter().skip(KEPT) {
            self.outdated.extend(self.records.remove(&(old.set, old.folder)));
        }
    }
}

impl Store {
    /// Renames a new checkpoint that a stored one would outrank. Its attempt has then come back after a later one began.
    pub fn rank_first(&self, new: &mut Folder) -> io::Result<()> {
        let Some((series, own)) = rank_of(&new.folder) else { return Ok(()) };
        let stored = self.index()?.series(&new.set, series);
        if let Some((_, (attempt, number))) = stored.first().and_then(|newest| rank_of(&newest.folder))
            && (attempt, number) > own
        {
            new.folder = format!("{series}{attempt}-{}", number.saturating_add(1));
        }
        Ok(())
    }

    /// The checkpoints of a series of which nothing is missing, the newest first. An inherited one is the oldest.
    pub fn checkpoints(&self, set: &str, series: &str) -> io::Result<Vec<Folder>> {
        let mut folders = self.index()?.series(set, series);
        folders.extend(self.index()?.series(set, INHERITED));
        let mut whole = Vec::new();
        for folder in folders {
            match self.survey(&folder.roots).and_then(|survey| self.check_presence(&survey.objects)) {
                Ok(()) => whole.push(folder),
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData) => {
                    log::warn!("the checkpoint {} is damaged, and is not used: {error}", folder.folder);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(whole)
    }

    /// Makes the files of outdated checkpoints too old for the cache, because nobody will send them again.
    pub(super) fn expire_checkpoints(&self) -> io::Result<()> {
        let outdated = std::mem::take(&mut self.index()?.outdated);
        let surveys = Vec::from_iter(outdated.iter().filter_map(|record| self.survey(&record.roots).ok()));
        let mut index = self.index()?;
        let objects = surveys.iter().flat_map(|survey| &survey.objects);
        let mut files = Vec::from_iter(objects.filter_map(|object| Some(index.place(*object).ok()?.0)));
        files.extend(outdated.iter().map(|record| record.file));
        for id in files {
            index.files.entry(id).and_modify(|file| file.used_at = UNIX_EPOCH);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::JobId;
    use mutirao_wire::checkpoint::{folder_of, series_of};

    use super::*;
    use crate::store::Scope;
    use crate::store::tests::{MemoryDisk, large};
    use crate::{FileEntry, LARGE, Name, Node, Object, Tree};

    fn job() -> JobId {
        JobId::new("a-1-1").unwrap()
    }

    /// Sends the listing of a checkpoint, and this many bytes of its only file.
    fn save(store: &Store, attempt: u8, number: u8, sent: u64) -> Object {
        let bytes = large(attempt * 16 + number);
        let content = Object::of(&bytes);
        let mut tree = Tree::default();
        tree.insert(Name::parse("state").unwrap(), Node::File(FileEntry::plain(content))).unwrap();
        let mut intake = store.intake(Scope::of("workers"), &store.pin().unwrap());
        assert_eq!(intake.receive(content, 0, &mut &bytes[..sent as usize]).is_ok(), sent == content.size);
        let roots = vec![intake.add_tree(&tree).unwrap()];
        let folder = folder_of(&job(), attempt.into(), number.into());
        intake.complete(&[Folder { set: "live".into(), folder, roots }], u64::MAX).unwrap();
        content
    }

    fn ranks(store: &Store) -> Vec<(u32, u32)> {
        store.checkpoints("live", &series_of(&job())).unwrap().iter().map(|it| rank_of(&it.folder).unwrap().1).collect()
    }

    #[test]
    fn a_late_checkpoint_replaces_no_newer_one_and_old_ones_are_freed() {
        let disk = MemoryDisk::default();
        let store = disk.store(u64::MAX);
        for (attempt, number) in [(9, 1), (10, 9), (10, 10), (9, 11)] {
            save(&store, attempt, number, 2 * LARGE);
        }
        assert_eq!(ranks(&disk.store(u64::MAX)), [(10, 10), (10, 9)]);
        store.trim(0).unwrap();
        assert_eq!(ranks(&store), [(10, 10), (10, 9)]);
        assert!(disk.bytes() < 5 * LARGE);
    }

    #[test]
    fn a_checkpoint_that_is_half_sent_or_damaged_gives_way_to_the_one_before() {
        let store = MemoryDisk::default().store(u64::MAX);
        save(&store, 1, 1, 2 * LARGE);
        let second = save(&store, 1, 2, 2 * LARGE);
        save(&store, 1, 3, LARGE);
        assert_eq!(ranks(&store), [(1, 2), (1, 1)]);
        store.forget(second).unwrap();
        assert_eq!(ranks(&store), [(1, 1)]);
    }
}
