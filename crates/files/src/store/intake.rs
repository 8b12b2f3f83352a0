//! Checks the objects that arrive in one scope, and stores them. Nothing is stored under a name that is not its hash.

use std::collections::HashSet;
use std::io::{self, ErrorKind, Read, Write};
use std::time::{Duration, Instant};

use mutirao_auth::nonce;

use super::index::{Contents, FORMAT, PACK};
use super::{FileName, Folder, Pin, Scope, Store, Writing};
use crate::listing::{self, Listings, Survey};
use crate::{Hasher, LARGE, MAX_ENTRIES, Object, STALLED, Tree, pass_on, too_large};

/// A pack is written when it has this many bytes.
const PACK_BYTES: usize = 4 << 20;

/// The pause while somebody else writes the same object.
const PAUSE: Duration = Duration::from_millis(20);

/// Objects on their way into a store. Small ones are in memory until [`Intake::flush`].
pub struct Intake<'a> {
    store: &'a Store,
    scope: Scope,
    /// Holds all that has arrived or was asked about.
    pin: Pin,
    /// The next pack.
    bytes: Vec<u8>,
    contents: Contents,
    pending: HashSet<Object>,
}

impl Store {
    /// `pin` gets all objects that the intake is given.
    pub fn intake(&self, scope: Scope, pin: &Pin) -> Intake<'_> {
        let contents = Contents::default();
        Intake { store: self, scope, pin: pin.clone(), bytes: Vec::new(), contents, pending: HashSet::new() }
    }

    /// Begins a file. If the disk is full, the cache gives way first.
    fn write(&self, name: &FileName, from: u64, size: u64) -> io::Result<Box<dyn Writing + '_>> {
        self.make_room(size - from)?;
        // A transfer whose connection was cut without a word holds its file until it notices that.
        let until = Instant::now() + STALLED + Duration::from_secs(5);
        loop {
            match self.disk.write(name, from, size) {
                Err(error) if error.kind() == ErrorKind::ResourceBusy && Instant::now() < until => {
                    std::thread::sleep(PAUSE);
                }
                file => return file,
            }
        }
    }
}

impl Intake<'_> {
    /// Takes the bytes of an object from position `from` on. If they are cut, the beginning of a large one is kept.
    ///
    /// Fails with `InvalidData` if they do not have their hash. If only an earlier beginning was wrong or is gone, that
    /// is no error, and the object stays missing.
    pub fn receive(&mut self, object: Object, from: u64, bytes: &mut dyn Read) -> io::Result<()> {
        self.pin.add(&[object]);
        if self.pending.contains(&object) || self.store.index()?.has(self.scope, object) {
            return Ok(());
        }
        if object.size >= LARGE {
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
                store.index()?.take_part(self.scope, object);
                return Ok(());
            }
            file => file?,
        };
        store.index()?.take_part(self.scope, object);
        let mut hasher = Hasher::new();
        let earlier =
            |hasher: &mut Hasher| pass_on(store.disk.read(&part)?.take(from), |piece| hasher.write_all(piece))?;
        if from > 0 && earlier(&mut hasher).is_err() {
            return store.disk.remove(&part);
        }
        let mut checksum = crc32fast::Hasher::new();
        let passed = hasher.pass_on(bytes.take(object.size - from), |piece| {
            checksum.update(piece);
            file.append(piece)
        });
        match passed {
            Ok(written) => written?,
            Err(cut) => {
                drop(file);
                store.index()?.add(part, self.scope, hasher.size, Contents::of(object));
                return Err(cut);
            }
        }
        if let Err(error) = object.check(hasher.finish()) {
            store.disk.remove(&part)?;
            return if from > 0 { Ok(()) } else { Err(error) };
        }
        self.keep(object, (from == 0).then(|| checksum.finalize()), file, part, &[])
    }

    /// Completes a file that has one object, unless the store has its bytes already.
    fn keep(
        &mut self,
        object: Object,
        checksum: Option<u32>,
        mut file: Box<dyn Writing + '_>,
        part: FileName,
        trailer: &[u8],
    ) -> io::Result<()> {
        if self.store.index()?.has_bytes(object) {
            self.store.disk.remove(&part)?;
            return self.add_to_pack(object, &[]);
        }
        file.append(trailer)?;
        file.end()?;
        let bytes = object.size + trailer.len() as u64;
        let contents = Contents { checksum, ..Contents::of(object) };
        self.store.index()?.add(FileName { is_complete: true, ..part }, self.scope, bytes, contents);
        Ok(())
    }

    /// `content` may be empty if the store has the bytes.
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

    /// Takes `size` bytes whose hash is not known yet, and returns their name.
    pub fn add(&mut self, size: u64, bytes: &mut dyn Read) -> io::Result<Object> {
        if size < LARGE {
            let mut content = vec![0; size as usize];
            bytes.read_exact(&mut content)?;
            let object = Object::of(&content);
            self.pin.add(&[object]);
            return self.add_to_pack(object, &content).map(|()| object);
        }
        let part = self.scope.file(format!("{PACK}{}", nonce()), false);
        let mut file = self.store.write(&part, 0, size)?;
        let mut hasher = Hasher::new();
        let passed = hasher.pass_on(bytes.take(size), |piece| file.append(piece));
        if let Err(error) = passed.and_then(|written| written) {
            return self.store.disk.remove(&part).and(Err(error));
        }
        let object = hasher.finish();
        self.pin.add(&[object]);
        self.keep(object, None, file, part, &Contents::of(object).trailer()).map(|()| object)
    }

    /// Lets objects that the store has count as sent in this scope. The caller knows that the scope may read them.
    pub fn adopt(&mut self, objects: &[Object]) -> io::Result<()> {
        self.pin.add(objects);
        objects.iter().try_for_each(|object| self.add_to_pack(*object, &[]))
    }

    /// Takes the listings of a tree, and returns its root.
    pub fn add_tree(&mut self, tree: &Tree) -> io::Result<Object> {
        let mut listings = Listings::new();
        let root = listing::write(tree, &mut listings);
        for (object, bytes) in listings {
            self.receive(object, 0, &mut bytes.as_slice())?;
        }
        Ok(root)
    }

    /// Stores the small objects that have arrived. After an error they are missing again.
    pub fn flush(&mut self) -> io::Result<()> {
        let contents = Contents { format: FORMAT, ..std::mem::take(&mut self.contents) };
        let mut bytes = std::mem::take(&mut self.bytes);
        if std::mem::take(&mut self.pending).is_empty() && contents.folders.is_empty() {
            return Ok(());
        }
        bytes.extend(contents.trailer());
        let part = self.scope.file(format!("{PACK}{}", nonce()), false);
        let size = bytes.len() as u64;
        let mut file = self.store.write(&part, 0, size)?;
        file.append(&bytes)?;
        file.end()?;
        self.store.index()?.add(FileName { is_complete: true, ..part }, self.scope, size, contents);
        Ok(())
    }

    /// Stores the records of folders whose objects have all been given to this store. They are durable afterwards.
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

    /// Records these folders if all their objects were sent in this scope. Otherwise it returns those that are missing
    /// as far as it can tell, each with the number of its bytes that have arrived.
    ///
    /// Fails if a file has more than `max_bytes`, a tree has too many entries, or the disk has no room for the rest.
    pub fn complete(&mut self, folders: &[Folder], max_bytes: u64) -> io::Result<Vec<(Object, u64)>> {
        let mut survey = Survey::default();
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
                    // The store has forgotten a damaged one, so it is asked for again.
                    Ok(reader.load(listing).ok())
                }
                None => Ok(None),
            }
        };
        for folder in folders {
            let counts = folder.roots.iter().map(|root| survey.add(*root, &mut load));
            if counts.collect::<io::Result<Vec<_>>>()?.into_iter().fold(0, usize::saturating_add) > MAX_ENTRIES {
                return Err(listing::too_many(MAX_ENTRIES));
            }
        }
        if survey.largest.0 > max_bytes {
            return Err(too_large(format!("the file {:?}", survey.largest.1), max_bytes));
        }
        self.pin.add(&survey.objects);
        survey.objects.retain(|object| !self.pending.contains(object));
        let missing = self.store.missing(self.scope, &survey.objects)?;
        if missing.is_empty() {
            return if survey.is_whole { self.record(folders).map(|()| missing) } else { Err(unreadable()) };
        }
        self.store.make_room(missing.iter().fold(0, |sum, (object, from)| sum.saturating_add(object.size - from)))?;
        self.flush().map(|()| missing)
    }
}

fn unreadable() -> io::Error {
    io::Error::new(ErrorKind::ResourceBusy, "a stored listing cannot be read; try again")
}
