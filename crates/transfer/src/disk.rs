//! Stores the files of an [`ObjectStore`](mutirao_files::store::ObjectStore) in the state directory, as a reserved file
//! set that no job can name. They are therefore encrypted, converted and backed up like any other set.

use std::io;
use std::time::SystemTime;

use mutirao_files::ReadSeek;
use mutirao_files::store::{StoreDisk, StoreFileName, StoreFileWriter};
use mutirao_store::files::{FileStore, FileUpload};

/// The set that holds the files of the object store.
pub(crate) const OBJECTS: &str = "+store";

pub(crate) struct StateDisk(pub(crate) FileStore);

impl StoreDisk for StateDisk {
    fn list(&self) -> io::Result<Vec<(StoreFileName, u64, SystemTime)>> {
        let found = self.0.list_set(OBJECTS)?.into_iter();
        Ok(found
            .map(|it| {
                (
                    StoreFileName { content: it.folder, scope: it.name, is_complete: it.is_complete },
                    it.bytes,
                    it.written,
                )
            })
            .collect())
    }

    fn read(&self, name: &StoreFileName) -> io::Result<Box<dyn ReadSeek>> {
        Ok(match name.is_complete {
            true => Box::new(self.0.read(OBJECTS, &name.content, &name.scope)?),
            false => Box::new(self.0.read_part(OBJECTS, &name.content, &name.scope)?),
        })
    }

    fn write(&self, name: &StoreFileName, from: u64, size: u64) -> io::Result<Box<dyn StoreFileWriter + '_>> {
        Ok(Box::new(PartialUpload(self.0.write(OBJECTS, &name.content, &name.scope, from, Some(size))?)))
    }

    fn remove(&self, name: &StoreFileName) -> io::Result<()> {
        self.0.remove_file(OBJECTS, &name.content, &name.scope, name.is_complete)
    }

    fn free_bytes(&self) -> u64 {
        self.0.available_bytes()
    }
}

struct PartialUpload<'a>(FileUpload<'a>);

impl StoreFileWriter for PartialUpload<'_> {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.append(bytes).map_err(quota_as_disk_full)
    }

    fn commit(self: Box<Self>) -> io::Result<()> {
        self.0.end().map(drop).map_err(quota_as_disk_full)
    }
}

/// Treats an exceeded quota as a full disk.
fn quota_as_disk_full(error: io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::QuotaExceeded { io::Error::new(io::ErrorKind::StorageFull, error) } else { error }
}
