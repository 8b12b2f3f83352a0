//! Keeps only the newest checkpoints of each job. A job's checkpoints form a *series* of folders, which are ordered by
//! name, so a late arrival never replaces a newer one. Older folders are removed from the index, and the next trim of
//! the cache deletes their files.

use std::io;
use std::time::UNIX_EPOCH;

use mutirao_wire::checkpoint::{INHERITED, rank_of};

use super::index::StoreIndex;
use super::{Folder, ObjectStore};

/// The second newest checkpoint is kept for downloads and backups that are reading it, and in case of damage.
const KEPT_CHECKPOINTS: usize = 2;

impl StoreIndex {
    /// The checkpoint folders of a series, newest first.
    fn series(&self, set: &str, series: &str) -> Vec<Folder> {
        let from_first = self.records.range((set.to_owned(), series.to_owned())..);
        let records = from_first.take_while(|((own, folder), _)| own == set && folder.starts_with(series));
        let mut folders = Vec::from_iter(records.map(|((set, folder), record)| Folder {
            set: set.clone(),
            folder: folder.clone(),
            roots: record.roots.clone(),
        }));
        folders.sort_by_key(|it| std::cmp::Reverse(rank_of(&it.folder).map(|(_, rank)| rank)));
        folders
    }

    /// Removes the records of all but the newest checkpoints in this folder's series.
    pub(super) fn prune_checkpoints(&mut self, set: &str, folder: &str) {
        let Some((series, _)) = rank_of(folder) else { return };
        for old in self.series(set, series).into_iter().skip(KEPT_CHECKPOINTS) {
            self.outdated.extend(self.records.remove(&(old.set, old.folder)));
        }
    }
}

impl ObjectStore {
    /// Renames a new checkpoint to sort after all stored ones, if it `is_newest` or another one has its name.
    ///
    /// Names are ordered by attempt number, but an attempt that was presumed lost may continue after a later one has
    /// saved a checkpoint. And two masters that take over each other's jobs give the same numbers to different attempts.
    pub fn promote_checkpoint(&self, new: &mut Folder, is_newest: bool) -> io::Result<()> {
        let Some((series, own)) = rank_of(&new.folder) else { return Ok(()) };
        let stored = self.index()?.series(&new.set, series);
        let Some(newest) = stored.first() else { return Ok(()) };
        let Some((_, (attempt, number))) = rank_of(&newest.folder) else { return Ok(()) };
        let is_taken = stored.iter().any(|other| other.folder == new.folder && other.roots != new.roots);
        if is_taken || is_newest && (attempt, number) > own {
            let number = number.saturating_add(u32::from(newest.roots != new.roots));
            new.folder = format!("{series}{attempt}-{number}");
        }
        Ok(())
    }

    /// A job's complete checkpoints, newest first. `series` is the prefix of their folder names. A checkpoint inherited
    /// from a replaced job counts as the oldest.
    pub fn checkpoints(&self, set: &str, series: &str) -> io::Result<Vec<Folder>> {
        let mut folders = self.index()?.series(set, series);
        folders.extend(self.index()?.series(set, INHERITED));
        let mut complete = Vec::new();
        for folder in folders {
            match self.reachable_objects(&folder.roots).and_then(|reachable| self.check_presence(&reachable.objects)) {
                Ok(()) => complete.push(folder),
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData) => {
                    log::warn!("the checkpoint {} is damaged, and is not used: {error}", folder.folder);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(complete)
    }

    /// Marks the files of superseded checkpoints as expired, so that the next trim deletes them. Caching them is
    /// pointless, because no later upload will reuse them.
    pub(super) fn expire_checkpoints(&self) -> io::Result<()> {
        let outdated = std::mem::take(&mut self.index()?.outdated);
        let reachable_sets =
            Vec::from_iter(outdated.iter().filter_map(|record| self.reachable_objects(&record.roots).ok()));
        let mut index = self.index()?;
        let objects = reachable_sets.iter().flat_map(|reachable| &reachable.objects);
        let mut files = Vec::from_iter(objects.filter_map(|object| Some(index.locate(*object).ok()?.0)));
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
    use crate::store::AccessScope;
    use crate::store::tests::{MemoryDisk, large};
    use crate::{FileEntry, LARGE_BYTES, Object, Tree, TreeNode, TreePath};

    fn job() -> JobId {
        JobId::new("a-1-1").unwrap()
    }

    /// Uploads the listing of a checkpoint and the first `sent` bytes of its only file.
    fn save(store: &ObjectStore, attempt: u8, number: u8, sent: u64) -> Object {
        let bytes = large(attempt * 16 + number);
        let content = Object::of(&bytes);
        let mut tree = Tree::default();
        tree.insert(TreePath::parse("state").unwrap(), TreeNode::File(FileEntry::plain(content))).unwrap();
        let mut writer = store.writer(AccessScope::of("workers"), &store.pin().unwrap());
        assert_eq!(writer.receive(content, 0, &mut &bytes[..sent as usize]).is_ok(), sent == content.size);
        let roots = vec![writer.add_tree(&tree).unwrap()];
        let folder = folder_of(&job(), attempt.into(), number.into());
        writer.complete(&[Folder { set: "live".into(), folder, roots }], u64::MAX).unwrap();
        content
    }

    fn ranks(store: &ObjectStore) -> Vec<(u32, u32)> {
        store.checkpoints("live", &series_of(&job())).unwrap().iter().map(|it| rank_of(&it.folder).unwrap().1).collect()
    }

    #[test]
    fn a_late_checkpoint_replaces_no_newer_one_and_old_ones_are_freed() {
        let disk = MemoryDisk::default();
        let store = disk.store(u64::MAX);
        for (attempt, number) in [(9, 1), (10, 9), (10, 10), (9, 11)] {
            save(&store, attempt, number, 2 * LARGE_BYTES);
        }
        assert_eq!(ranks(&disk.store(u64::MAX)), [(10, 10), (10, 9)]);
        store.trim(0).unwrap();
        assert_eq!(ranks(&store), [(10, 10), (10, 9)]);
        assert!(disk.bytes() < 5 * LARGE_BYTES);
    }

    #[test]
    fn a_checkpoint_whose_name_another_master_has_used_gets_the_next_one() {
        let store = MemoryDisk::default().store(u64::MAX);
        save(&store, 2, 1, 2 * LARGE_BYTES);
        for _ in 0..2 {
            let mut folder =
                Folder { set: "live".into(), folder: folder_of(&job(), 2, 1), roots: vec![Object::of(b"")] };
            store.promote_checkpoint(&mut folder, false).unwrap();
            store.writer(AccessScope::of("masters"), &store.pin().unwrap()).record(&[folder]).unwrap();
            assert_eq!(ranks(&store), [(2, 2), (2, 1)]);
        }
    }

    #[test]
    fn a_half_sent_or_damaged_checkpoint_falls_back_to_the_previous_one() {
        let store = MemoryDisk::default().store(u64::MAX);
        save(&store, 1, 1, 2 * LARGE_BYTES);
        let second = save(&store, 1, 2, 2 * LARGE_BYTES);
        save(&store, 1, 3, LARGE_BYTES);
        assert_eq!(ranks(&store), [(1, 2), (1, 1)]);
        store.invalidate(second).unwrap();
        assert_eq!(ranks(&store), [(1, 1)]);
    }
}
