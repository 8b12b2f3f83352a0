//! Verifies and stores the objects that are received in one scope. An object is only ever stored under its true hash.
//!
//! A *scope* is the user or neighbour that sent the objects. A *pack* is a file that holds many small objects.

use std::collections::HashSet;
use std::io::{self, ErrorKind, Read, Write};
use std::time::{Duration, Instant};

use mutirao_auth::nonce;

use super::index::{FORMAT, FileContents, PACK_PREFIX};
use super::{AccessScope, Folder, ObjectPin, ObjectStore, StoreFileName, StoreFileWriter};
use crate::listing::{self, ListingMap, ReachableObjects};
use crate::{LARGE_BYTES, MAX_ENTRIES, Object, ObjectHasher, STALL_TIMEOUT, Tree, for_each_chunk, too_large};

/// The size at which a pack is flushed to disk.
const PACK_BYTES: usize = 4 << 20;

/// How often to retry while another thread writes the same object.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Writes objects into a store. Small objects are buffered in memory until [`StoreWriter::flush`].
pub struct StoreWriter<'a> {
    store: &'a ObjectStore,
    scope: AccessScope,
    /// Pins every object that was received or queried.
    pin: ObjectPin,
    /// The buffered data of the next pack.
    bytes: Vec<u8>,
    contents: FileContents,
    pending: HashSet<Object>,
}

impl ObjectStore {
    /// Creates a writer for this scope. All objects given to it are added to `pin`.
    pub fn writer(&self, scope: AccessScope, pin: &ObjectPin) -> StoreWriter<'_> {
        let contents = FileContents::default();
        StoreWriter { store: self, scope, pin: pin.clone(), bytes: Vec::new(), contents, pending: HashSet::new() }
    }

    /// Starts writing a file. If the disk is full, cached files are evicted first.
    fn write(&self, name: &StoreFileName, from: u64, size: u64) -> io::Result<Box<dyn StoreFileWriter + '_>> {
        self.ensure_space(size - from)?;
        // An earlier transfer whose connection was silently lost keeps the file open until it times out, so retry for
        // slightly longer than that.
        let until = Instant::now() + STALL_TIMEOUT + Duration::from_secs(5);
        loop {
            match self.disk.write(name, from, size) {
                Err(error) if error.kind() == ErrorKind::ResourceBusy && Instant::now() < until => {
                    std::thread::sleep(POLL_INTERVAL);
                }
                file => return file,
            }
        }
    }
}

impl StoreWriter<'_> {
    /// Receives the bytes of an object from offset `from` on. If the transfer of a large object is interrupted, the
    /// received prefix is kept.
    ///
    /// Fails with `InvalidData` if the bytes do not match the hash. A corrupt or missing prefix from an earlier
    /// transfer is not an error; the object just stays missing.
    pub fn receive(&mut self, object: Object, from: u64, bytes: &mut dyn Read) -> io::Result<()> {
        self.pin.add(&[object]);
        if self.pending.contains(&object) || self.store.index()?.has(self.scope, object) {
            return Ok(());
        }
        if object.size >= LARGE_BYTES {
            return self.receive_large(object, from, bytes);
        }
        if from > 0 {
            return Ok(());
        }
        let mut content = vec![0; object.size as usize];
        bytes.read_exact(&mut content)?;
        object.check(Object::of(&content))?;
        self.add_to_pack(object, &content)
    }

    fn receive_large(&mut self, object: Object, from: u64, bytes: &mut dyn Read) -> io::Result<()> {
        let store = self.store;
        let part = self.scope.file(object.to_string(), false);
        let opened = store.write(&part, from, object.size);
        let mut file = match opened {
            Err(error) if error.kind() == ErrorKind::InvalidInput && from > 0 => {
                store.index()?.remove_partial(self.scope, object);
                return Ok(());
            }
            file => file?,
        };
        store.index()?.remove_partial(self.scope, object);
        let mut hasher = ObjectHasher::new();
        let hash_prefix = |hasher: &mut ObjectHasher| {
            for_each_chunk(store.disk.read(&part)?.take(from), |chunk| hasher.write_all(chunk))?
        };
        if from > 0 && hash_prefix(&mut hasher).is_err() {
            return store.disk.remove(&part);
        }
        let mut checksum = crc32fast::Hasher::new();
        let result = hasher.for_each_chunk(bytes.take(object.size - from), |chunk| {
            checksum.update(chunk);
            file.append(chunk)
        });
        match result {
            Ok(written) => written?,
            Err(interruption) => {
                drop(file);
                store.index()?.add(part, self.scope, hasher.size, FileContents::single(object));
                return Err(interruption);
            }
        }
        if let Err(error) = object.check(hasher.finish()) {
            store.disk.remove(&part)?;
            return if from > 0 { Ok(()) } else { Err(error) };
        }
        self.finish_file(object, (from == 0).then(|| checksum.finalize()), file, part, &[])
    }

    /// Commits a file that contains a single object, or deletes it if the store already has that object.
    fn finish_file(
        &mut self,
        object: Object,
        checksum: Option<u32>,
        mut file: Box<dyn StoreFileWriter + '_>,
        part: StoreFileName,
        trailer: &[u8],
    ) -> io::Result<()> {
        if self.store.index()?.has_bytes(object) {
            self.store.disk.remove(&part)?;
            return self.add_to_pack(object, &[]);
        }
        file.append(trailer)?;
        file.commit()?;
        let bytes = object.size + trailer.len() as u64;
        let contents = FileContents { checksum, ..FileContents::single(object) };
        self.store.index()?.add(StoreFileName { is_complete: true, ..part }, self.scope, bytes, contents);
        Ok(())
    }

    /// Adds an object to the next pack. `content` may be empty if the object is already stored.
    fn add_to_pack(&mut self, object: Object, content: &[u8]) -> io::Result<()> {
        let mut index = self.store.index()?;
        let is_gone = content.is_empty() && !index.has_bytes(object);
        if is_gone || index.has(self.scope, object) || !self.pending.insert(object) {
            return Ok(());
        }
        if index.has_bytes(object) {
            self.contents.known.push(object);
        } else {
            self.contents.objects.push(object);
            self.bytes.extend_from_slice(content);
        }
        drop(index);
        if self.bytes.len() + 128 * self.pending.len() >= PACK_BYTES { self.flush() } else { Ok(()) }
    }

    /// Stores `size` bytes whose hash is not known yet, and returns their content address.
    pub fn add(&mut self, size: u64, bytes: &mut dyn Read) -> io::Result<Object> {
        if size < LARGE_BYTES {
            let mut content = vec![0; size as usize];
            bytes.read_exact(&mut content)?;
            let object = Object::of(&content);
            self.pin.add(&[object]);
            return self.add_to_pack(object, &content).map(|()| object);
        }
        let part = self.scope.file(format!("{PACK_PREFIX}{}", nonce()), false);
        let mut file = self.store.write(&part, 0, size)?;
        let mut hasher = ObjectHasher::new();
        let result = hasher.for_each_chunk(bytes.take(size), |chunk| file.append(chunk));
        if let Err(error) = result.and_then(|written| written) {
            return self.store.disk.remove(&part).and(Err(error));
        }
        let object = hasher.finish();
        self.pin.add(&[object]);
        self.finish_file(object, None, file, part, &FileContents::single(object).trailer()).map(|()| object)
    }

    /// Grants this scope access to objects that are already stored. The caller must have checked that the scope may
    /// read them.
    pub fn grant_access(&mut self, objects: &[Object]) -> io::Result<()> {
        self.pin.add(objects);
        objects.iter().try_for_each(|object| self.add_to_pack(*object, &[]))
    }

    /// Stores the listings of a tree, and returns its root.
    pub fn add_tree(&mut self, tree: &Tree) -> io::Result<Object> {
        let mut listings = ListingMap::new();
        let root = listing::write(tree, &mut listings);
        for (object, bytes) in listings {
            self.receive(object, 0, &mut bytes.as_slice())?;
        }
        Ok(root)
    }

    /// Writes the buffered small objects to disk. After an error they count as missing again.
    pub fn flush(&mut self) -> io::Result<()> {
        let contents = FileContents { format: FORMAT, ..std::mem::take(&mut self.contents) };
        let mut bytes = std::mem::take(&mut self.bytes);
        if std::mem::take(&mut self.pending).is_empty() && contents.folders.is_empty() {
            return Ok(());
        }
        bytes.extend(contents.trailer());
        let part = self.scope.file(format!("{PACK_PREFIX}{}", nonce()), false);
        let size = bytes.len() as u64;
        let mut file = self.store.write(&part, 0, size)?;
        file.append(&bytes)?;
        file.commit()?;
        self.store.index()?.add(StoreFileName { is_complete: true, ..part }, self.scope, size, contents);
        Ok(())
    }

    /// Durably records folders whose objects have all been written to this store.
    pub fn record(&mut self, folders: &[Folder]) -> io::Result<()> {
        let mut index = self.store.index()?;
        for folder in folders {
            if !index.renew(folder)? {
                self.contents.folders.push(folder.clone());
            }
        }
        drop(index);
        self.flush()
    }

    /// Records these folders if all their objects were sent in this scope. Otherwise returns the objects known to be
    /// missing, each with the number of its bytes received so far.
    ///
    /// Fails if a file exceeds `max_bytes`, a tree has too many entries, or the missing objects do not fit on the disk.
    pub fn complete(&mut self, folders: &[Folder], max_bytes: u64) -> io::Result<Vec<(Object, u64)>> {
        let mut reachable = ReachableObjects::default();
        let mut reader = self.store.reader();
        let mut position = 0;
        let mut in_memory = std::collections::HashMap::new();
        for object in &self.contents.objects {
            in_memory.insert(*object, &self.bytes[position..][..object.size as usize]);
            position += object.size as usize;
        }
        let mut load = |listing: Object| {
            self.pin.add(&[listing]);
            match in_memory.get(&listing) {
                Some(bytes) => Ok(Some(bytes.to_vec())),
                None if self.pending.contains(&listing) || self.store.index()?.has(self.scope, listing) => {
                    // The store forgets a damaged listing, so it will be requested again.
                    Ok(reader.load(listing).ok())
                }
                None => Ok(None),
            }
        };
        for folder in folders {
            let counts = folder.roots.iter().map(|root| reachable.add(*root, &mut load));
            if counts.collect::<io::Result<Vec<_>>>()?.into_iter().fold(0, usize::saturating_add) > MAX_ENTRIES {
                return Err(listing::too_many_entries(MAX_ENTRIES));
            }
        }
        if reachable.largest.0 > max_bytes {
            return Err(too_large(format!("the file {:?}", reachable.largest.1), max_bytes));
        }
        self.pin.add(&reachable.objects);
        reachable.objects.retain(|object| !self.pending.contains(object));
        let missing = self.store.missing(self.scope, &reachable.objects)?;
        if missing.is_empty() {
            return if reachable.is_complete { self.record(folders).map(|()| missing) } else { Err(unreadable()) };
        }
        self.store
            .ensure_space(missing.iter().fold(0, |sum, (object, from)| sum.saturating_add(object.size - from)))?;
        self.flush().map(|()| missing)
    }
}

fn unreadable() -> io::Error {
    io::Error::new(ErrorKind::ResourceBusy, "this node cannot read its stored list of a job's files; try again")
}
