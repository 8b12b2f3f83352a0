//! Packs installed Python packages as wheels, and keeps them in the user's cache. A wheel is written once, whichever
//! environments have its files. Equal files give equal bytes, so workers find it in their caches too.
//!
//! ```text
//!   wheels/.packed/PACKAGE/KEY/NAME.whl   linked under the key of its content, and under those of its files' stamps
//! ```

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Write};
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::thread;

use mutirao_files::Object;
use mutirao_files::local::with_path;
use mutirao_os::{FileStamp, create_scratch_dir};
use serde::Deserialize;
use tempfile::{NamedTempFile, TempDir};
use zip::write::SimpleFileOptions;
use zip::{CompressionMethod, ZipWriter};

use crate::cache::{link_all, trim};

/// How many entries the cache keeps for each package. A wheel has one for each of its keys.
const MAX_KEYS: usize = 16;

const MAX_THREADS: usize = 8;
const BUFFER_BYTES: usize = 1 << 18;

/// A first run waits for the compression, so this is the fastest level.
const DEFLATE_LEVEL: i64 = 1;

/// The size from which an entry has the 64-bit form, with room for data that grows when it is compressed.
const LARGE_BYTES: u64 = 1 << 30;

/// What `_snapshot.py` gives for a file of a wheel.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum WheelEntry {
    File(PathBuf),
    Bytes(Vec<u8>),
}

/// The entries of a wheel, by their names in it.
pub(super) type WheelEntries = BTreeMap<String, WheelEntry>;

/// A wheel to pack, with the metadata that its files had when packing began.
struct Wheel<'a> {
    name: &'a str,
    entries: &'a WheelEntries,
    stamps: BTreeMap<&'a Path, FileStamp>,
}

/// Creates the directory `dir` with these wheels. `cache` is the directory of all that the user has cached.
pub(super) fn pack_all(wheels: &BTreeMap<String, WheelEntries>, dir: &Path, cache: &Path) -> io::Result<()> {
    let packed = &cache.join("wheels/.packed");
    create_scratch_dir(packed).map_err(with_path(packed))?;
    fs::create_dir(dir)?;
    let stamped = wheels.iter().map(|(name, entries)| Wheel::stamped(name, entries));
    let mut wheels = stamped.collect::<io::Result<Vec<_>>>()?;
    // A large package that started last would keep one thread busy while the others are idle.
    wheels.sort_by_cached_key(|wheel| Reverse(wheel.stamps.values().map(|stamp| stamp.size).sum::<u64>()));
    let (sender, queue) = crossbeam_channel::unbounded();
    wheels.iter().for_each(|wheel| _ = sender.send(wheel));
    let work = || queue.try_iter().try_for_each(|wheel| link_all(&wheel.pack(packed)?, &dir.join(wheel.name)));
    thread::scope(|scope| {
        let count = thread::available_parallelism().map_or(1, NonZero::get).min(MAX_THREADS);
        let threads = Vec::from_iter((0..count).map(|_| scope.spawn(work)));
        threads.into_iter().try_for_each(|thread| thread.join().expect("packing does not panic"))
    })
}

impl<'a> Wheel<'a> {
    fn stamped(name: &'a str, entries: &'a WheelEntries) -> io::Result<Wheel<'a>> {
        let mut stamps = BTreeMap::new();
        for entry in entries.values() {
            if let WheelEntry::File(path) = entry {
                // The ctime is ignored, because it changes whenever uv links a file into another environment.
                stamps.insert(&**path, FileStamp::current(path).map_err(with_path(path))?.ignoring_links());
            }
        }
        Ok(Wheel { name, entries, stamps })
    }

    /// Returns the wheel's path below `packed`. Its files are not read while their stamps stay the same.
    fn pack(&self, packed: &Path) -> io::Result<PathBuf> {
        let builds = &packed.join(self.name.split('-').next().unwrap_or_default());
        let by_stamps = self.key(|path| Ok(self.stamps[path].digest(false).to_string()))?;
        let wheel = self.cached(builds, &by_stamps, |link| {
            let by_content = self.key(|path| {
                let content = File::open(path).and_then(|file| Object::from_reader(file, self.stamps[path].size));
                Ok(content.map_err(with_path(path))?.to_string())
            })?;
            link_all(&self.cached(builds, &by_content, |new| self.write(new))?, link)
        })?;
        // Errors are ignored, because another command may be deleting the same entries.
        let _: io::Result<()> = trim(builds, MAX_KEYS);
        Ok(wheel)
    }

    fn key(&self, describe: impl Fn(&Path) -> io::Result<String>) -> io::Result<String> {
        let mut text = self.name.to_owned();
        for (name, entry) in self.entries {
            let content = match entry {
                WheelEntry::File(path) => describe(path)?,
                WheelEntry::Bytes(bytes) => Object::of(bytes).to_string(),
            };
            text += &format!("\0{name}\0{content} {}", self.is_program(name, entry));
        }
        Ok(Object::of(text.as_bytes()).to_string())
    }

    fn is_program(&self, name: &str, entry: &WheelEntry) -> bool {
        match entry {
            WheelEntry::File(path) => self.stamps[&**path].mode & 0o100 != 0,
            WheelEntry::Bytes(_) => name.contains(".data/scripts/"),
        }
    }

    /// The wheel with this key, which `create` makes at a given path if it is missing.
    fn cached(&self, builds: &Path, key: &str, create: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<PathBuf> {
        let dir = builds.join(key);
        if !dir.exists() {
            fs::create_dir_all(builds)?;
            let staging = TempDir::new_in(builds)?;
            create(&staging.path().join(self.name))?;
            // After an edit, the wheel would be stored under the key of the earlier files.
            if Wheel::stamped(self.name, self.entries)?.stamps != self.stamps {
                return Err(io::Error::other(format!("the files of {} changed meanwhile; try again", self.name)));
            }
            // Another command may have been quicker.
            fs::rename(staging.path(), &dir).or_else(|error| if dir.exists() { Ok(()) } else { Err(error) })?;
        }
        // Creating a file marks the directory as used.
        drop(NamedTempFile::new_in(&dir));
        Ok(dir.join(self.name))
    }

    fn write(&self, target: &Path) -> io::Result<()> {
        let deflated = SimpleFileOptions::default().compression_method(CompressionMethod::Deflated);
        let deflated = deflated.compression_level(Some(DEFLATE_LEVEL));
        let mut archive = ZipWriter::new(BufWriter::with_capacity(BUFFER_BYTES, File::create(target)?));
        for (name, entry) in self.entries {
            let options = deflated.unix_permissions(if self.is_program(name, entry) { 0o755 } else { 0o644 });
            match entry {
                WheelEntry::File(path) => {
                    archive.start_file(name, options.large_file(self.stamps[&**path].size > LARGE_BYTES))?;
                    let file = File::open(path).map_err(with_path(path))?;
                    io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, file), &mut archive)?;
                }
                WheelEntry::Bytes(bytes) => {
                    archive.start_file(name, options)?;
                    archive.write_all(bytes)?;
                }
            }
        }
        archive.finish()?.flush()
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use zip::ZipArchive;

    use super::*;

    const NAME: &str = "fit-1-py3-none-any.whl";

    /// Packs a package with this module, as part of the environment `name`.
    fn pack(top: &Path, name: &str, code: &str, mode: u32) -> PathBuf {
        let module = top.join(format!("{name}.py"));
        fs::write(&module, code).unwrap();
        fs::set_permissions(&module, fs::Permissions::from_mode(mode)).unwrap();
        let entries = WheelEntries::from([
            ("fit.py".to_owned(), WheelEntry::File(module)),
            ("fit-1.data/scripts/fit".to_owned(), WheelEntry::Bytes(b"#!python\n".to_vec())),
        ]);
        pack_all(&[(NAME.to_owned(), entries)].into(), &top.join(name), top).unwrap();
        top.join(name).join(NAME)
    }

    fn entry_of(wheel: &Path, name: &str) -> (String, u32) {
        let mut archive = ZipArchive::new(File::open(wheel).unwrap()).unwrap();
        let entry = archive.by_name(name).unwrap();
        let mode = entry.unix_mode().unwrap() & 0o777;
        (io::read_to_string(entry).unwrap(), mode)
    }

    #[test]
    fn environments_share_a_wheel_only_if_its_files_are_equal() {
        let top = tempfile::tempdir().unwrap();
        let first = pack(top.path(), "first", "A = 1", 0o644);
        let copy = pack(top.path(), "copy", "A = 1", 0o600);
        assert_eq!(FileStamp::at(&first).unwrap().id, FileStamp::at(copy).unwrap().id);
        assert_eq!(entry_of(&pack(top.path(), "edited", "A = 2", 0o644), "fit.py"), ("A = 2".to_owned(), 0o644));
        assert_eq!(entry_of(&pack(top.path(), "program", "A = 1", 0o700), "fit.py"), ("A = 1".to_owned(), 0o755));
        assert_eq!(entry_of(&first, "fit-1.data/scripts/fit"), ("#!python\n".to_owned(), 0o755));

        let other_user = tempfile::tempdir().unwrap();
        assert_eq!(fs::read(pack(other_user.path(), "other", "A = 1", 0o644)).unwrap(), fs::read(first).unwrap());
    }
}
