//! Monitors the directory of manifests, so that services can be added and removed while the node runs.
//!
//! A manifest is `X.toml`, `NAME/NAME.toml` or `NAME/service.toml`. Other names in folders do not count, because
//! projects have such files of their own, and people put manifests into a folder to switch them off. Whatever belongs
//! to no service is reported once.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use mutirao_os::Stamp;
use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_wire::{ServiceName, text};

use super::manifest::Manifest;

/// Largest manifest. Normal ones have a few lines.
const MAX_BYTES: u64 = 64 * 1024;

/// How many unused files or folders one message names.
const MAX_NAMED: usize = 10;

/// A directory, with its state at the last check.
#[derive(Debug)]
pub(super) struct Directory {
    path: PathBuf,
    seen: SortedMap<PathBuf, Seen>,
    /// Files whose names almost end in `.toml`. Each causes one warning.
    misnamed: SortedSet<PathBuf>,
    /// Other files and folders that belong to no service. Each is reported once.
    unused: SortedSet<PathBuf>,
    /// Whether the last check failed to read the directory.
    is_gone: bool,
}

#[derive(Debug, Default)]
struct Seen {
    /// The text of the file, or why it cannot be read. Each problem is reported only once.
    text: Option<Result<String, String>>,
    /// Last valid manifest of this file.
    good: Option<Good>,
}

#[derive(Clone, Debug, PartialEq)]
struct Good {
    manifest: Manifest,
    /// Sizes and modification times of the program's files. A new link or mode must not restart the service.
    files: SortedMap<PathBuf, (u64, SystemTime)>,
}

/// Result of a check.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Changes {
    /// All valid manifests. `true` if the manifest or its program is new or has changed.
    pub(super) manifests: Vec<(Manifest, bool)>,
    /// New problems.
    pub(super) warnings: Vec<String>,
    /// Names the new files that belong to no service. They may well be modules or data, so this is no warning.
    pub(super) note: Option<String>,
}

impl Directory {
    /// Creates the state for a directory that was not checked yet.
    pub(super) fn new(path: PathBuf) -> Directory {
        Directory { path, seen: SortedMap::new(), misnamed: SortedSet::new(), unused: SortedSet::new(), is_gone: false }
    }

    /// Checks the directory. If it cannot be read, the state does not change.
    pub(super) fn look(&mut self) -> io::Result<Changes> {
        let mut files = SortedSet::new();
        let mut misnamed = SortedSet::new();
        let mut others = SortedSet::new();
        for path in entries(&self.path)? {
            if path.is_dir() {
                let manifests = manifests_in(&path);
                if manifests.is_empty() {
                    others.insert(path);
                    continue;
                }
                let inside = entries(&path).unwrap_or_default().into_iter();
                others.extend(inside.filter(|file| is_nearly_toml(file) && !manifests.contains(file)));
                files.extend(manifests);
            } else if path.extension().is_some_and(|extension| extension == "toml") {
                files.insert(path);
            } else if is_nearly_toml(&path) {
                misnamed.insert(path);
            } else {
                others.insert(path);
            }
        }
        let mut changes = Changes::default();
        for path in misnamed.difference(&self.misnamed) {
            let shown = path.display();
            changes
                .warnings
                .push(format!("ignoring {shown}: the name of a manifest must end in .toml, such as sums.toml"));
        }
        self.misnamed = misnamed;
        self.seen.retain(|path, _| files.contains(path));
        let mut names: SortedMap<ServiceName, PathBuf> = SortedMap::new();
        for path in files {
            let is_new = self.look_at(&path, &mut changes.warnings);
            let Some(good) = self.seen.get(&path).and_then(|seen| seen.good.as_ref()) else { continue };
            let name = &good.manifest.offer.name;
            if let Some(first) = names.get(name) {
                if is_new {
                    changes.warnings.push(clash(&path, name.as_str(), first));
                }
                continue;
            }
            names.insert(name.clone(), path);
            changes.manifests.push((good.manifest.clone(), is_new));
        }
        self.report_unused(others, &mut changes);
        Ok(changes)
    }

    /// Reports those of these files and folders that no manifest names, unless they were reported before.
    fn report_unused(&mut self, mut unused: SortedSet<PathBuf>, changes: &mut Changes) {
        let good = self.seen.values().filter_map(|seen| seen.good.as_ref());
        let used = good.flat_map(|good| good.files.keys().chain([&good.manifest.dir]));
        let used: Vec<PathBuf> = used.flat_map(std::path::absolute).collect();
        let is_used = |path: PathBuf| used.iter().any(|used| used.starts_with(&path));
        unused.retain(|path| !std::path::absolute(path).is_ok_and(is_used));
        let (folders, files): (Vec<_>, Vec<_>) = unused.difference(&self.unused).partition(|path| path.is_dir());
        let rule = "a service in the folder NAME needs the manifest NAME.toml or service.toml there";
        changes.warnings.extend(listed(&folders).map(|folders| format!("ignoring {folders}: {rule}")));
        changes.note =
            listed(&files).map(|files| format!("these files are not manifests, and no `command` names them: {files}"));
        self.unused = unused;
    }

    /// Repeats the check. If the directory cannot be read, this logs one warning.
    pub(super) fn look_again(&mut self) -> Option<Changes> {
        let changes = self.look();
        if let (Err(error), false) = (&changes, self.is_gone) {
            log::warn!("{}: {error}; its services stay as they are", self.path.display());
        }
        self.is_gone = changes.is_err();
        changes.ok()
    }

    /// Checks one manifest. Returns whether it is valid, and it or its program is new or has changed.
    fn look_at(&mut self, path: &Path, warnings: &mut Vec<String>) -> bool {
        let seen = self.seen.entry(path.to_owned()).or_default();
        let text = read(path).map_err(|error| format!("{}: {error}", path.display()));
        let is_same = seen.text.as_ref() == Some(&text);
        let stays = if seen.good.is_some() { "; the service stays as it was" } else { "" };
        let manifest = match (seen.text.insert(text), &seen.good) {
            (Ok(_), Some(good)) if is_same => Ok(good.manifest.clone()),
            _ if is_same => return false,
            (Ok(text), _) => Manifest::read(path, text).map_err(|error| error + stays),
            (Err(error), _) => Err(error.clone()),
        };
        let Ok(manifest) = manifest.map_err(|warning| warnings.push(warning)) else { return false };
        let state = |file: PathBuf| {
            let stamp = Stamp::at(&file).ok()?;
            Some((file, stamp.size_and_time()))
        };
        let files = manifest.files().filter_map(state).collect();
        let good = Some(Good { manifest, files });
        let is_new = seen.good != good;
        seen.good = good;
        is_new
    }
}

/// What is in a directory, except for hidden files, such as backups of editors, and the cache of Python.
fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        if !name.as_encoded_bytes().starts_with(b".") && name != "__pycache__" {
            paths.push(entry.path());
        }
    }
    Ok(paths)
}

/// The manifests in the folder of a service.
fn manifests_in(folder: &Path) -> Vec<PathBuf> {
    let mut own = folder.file_name().unwrap_or_default().to_owned();
    own.push(".toml");
    [folder.join(own), folder.join("service.toml")].into_iter().filter(|file| file.is_file()).collect()
}

/// The first paths, and how many follow. `None` if there are none.
fn listed(paths: &[&PathBuf]) -> Option<String> {
    let mut names: Vec<String> = paths.iter().take(MAX_NAMED).map(|path| path.display().to_string()).collect();
    names.extend((paths.len() > MAX_NAMED).then(|| format!("and {} more", paths.len() - MAX_NAMED)));
    (!names.is_empty()).then(|| names.join(", "))
}

/// Whether a name is `x.TOML`, or `x.toml.txt`, as Windows may save a file that it displays as `x.toml`. Names such as
/// `x.toml.bak` and `x.toml~` are deliberate.
fn is_nearly_toml(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    name.ends_with(".toml") || name.ends_with(".toml.txt")
}

fn clash(path: &Path, name: &str, first: &Path) -> String {
    format!("{}: `name` is {name}, which {} already uses; expected a different name", path.display(), first.display())
}

fn read(path: &Path) -> io::Result<String> {
    if fs::metadata(path)?.len() > MAX_BYTES {
        let detail = format!("the manifest is longer than {MAX_BYTES} bytes");
        return Err(io::Error::new(io::ErrorKind::InvalidData, detail));
    }
    text::decode(fs::read(path)?).map_err(|what| io::Error::new(io::ErrorKind::InvalidData, what))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(name: &str) -> String {
        format!("name = \"{name}\"\ncommand = [\"sh\", \"run.sh\"]\nmethods = [\"run\"]\n")
    }

    fn found(changes: &Changes) -> Vec<(&str, bool)> {
        changes.manifests.iter().map(|(manifest, is_new)| (manifest.offer.name.as_str(), *is_new)).collect()
    }

    #[test]
    fn manifests_come_change_go_bad_and_go() {
        let place = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| fs::write(place.path().join(file), text).unwrap();
        let mut directory = Directory::new(place.path().to_owned());
        assert_eq!(directory.look().unwrap(), Changes::default());

        write("a.toml", &manifest("a"));
        write("b.toml", &manifest("b"));
        write(".hidden.toml", &manifest("c"));
        write("readme.txt", "name = 1");
        assert_eq!(found(&directory.look().unwrap()), [("a", true), ("b", true)]);
        assert_eq!(found(&directory.look().unwrap()), [("a", false), ("b", false)]);

        write("a.toml", &format!("{}concurrency = 2\n", manifest("a")));
        assert_eq!(found(&directory.look().unwrap()), [("a", true), ("b", false)]);

        write("run.sh", "echo changed");
        assert_eq!(
            found(&directory.look().unwrap()),
            [("a", true), ("b", true)],
            "a script of the command is part of it"
        );

        write("a.toml", "name = ");
        let changes = directory.look().unwrap();
        assert_eq!(found(&changes), [("a", false), ("b", false)], "the good one stays");
        assert!(changes.warnings.len() == 1 && changes.warnings[0].contains("a.toml: line 1"), "{changes:?}");
        assert!(directory.look().unwrap().warnings.is_empty(), "said once");

        write("a.toml", &manifest("a"));
        assert_eq!(found(&directory.look().unwrap()), [("a", true), ("b", false)]);
        fs::remove_file(place.path().join("a.toml")).unwrap();
        assert_eq!(found(&directory.look().unwrap()), [("b", false)]);
    }

    #[test]
    fn a_manifest_whose_name_nearly_ends_in_toml_is_warned_about_once() {
        let place = tempfile::tempdir().unwrap();
        for file in ["a.TOML", "b.toml.txt", "c.toml.bak", "run.sh", ".d.toml.txt"] {
            fs::write(place.path().join(file), manifest("a")).unwrap();
        }
        let mut directory = Directory::new(place.path().to_owned());
        let warnings = directory.look().unwrap().warnings;
        assert!(warnings.len() == 2 && warnings[0].contains("a.TOML: the name"), "{warnings:?}");
        assert!(warnings[1].contains("b.toml.txt: the name of a manifest must end in .toml"), "{warnings:?}");
        assert!(directory.look().unwrap().warnings.is_empty(), "said once");
    }

    #[test]
    fn services_may_have_folders_and_what_belongs_to_none_is_reported_once() {
        let place = tempfile::tempdir().unwrap();
        for (file, name) in [
            ("a/a.toml", "a"),
            ("a/run.sh", ""),
            ("b/service.toml", "b"),
            ("b/second.toml", "second"),
            ("c.toml", "c"),
            ("run.sh", ""),
            ("off/d.toml", "d"),
            ("forgotten.py", ""),
        ] {
            let file = place.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, manifest(name)).unwrap();
        }
        let mut directory = Directory::new(place.path().to_owned());
        let changes = directory.look().unwrap();
        assert_eq!(found(&changes), [("a", true), ("b", true), ("c", true)]);
        assert_eq!(changes.manifests[0].0.dir, place.path().join("a"));
        assert!(changes.warnings.len() == 1 && changes.warnings[0].contains("off: a service in"), "{changes:?}");
        let note = changes.note.unwrap();
        assert!(note.contains("second.toml") && note.contains("forgotten.py") && !note.contains("run.sh"), "{note}");
        let again = directory.look().unwrap();
        assert!(again.warnings.is_empty() && again.note.is_none(), "{again:?}");
    }

    #[test]
    fn a_manifest_may_be_saved_by_windows() {
        let place = tempfile::tempdir().unwrap();
        let text = format!("\u{feff}{}", manifest("a").replace('\n', "\r\n"));
        fs::write(place.path().join("a.toml"), text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>())
            .unwrap();
        let mut directory = Directory::new(place.path().to_owned());
        assert_eq!(found(&directory.look().unwrap()), [("a", true)]);
    }

    #[test]
    fn a_name_that_is_taken_and_a_file_that_cannot_be_read_are_warnings_and_the_rest_goes_on() {
        let place = tempfile::tempdir().unwrap();
        let write = |file: &str, bytes: &[u8]| fs::write(place.path().join(file), bytes).unwrap();
        write("a.toml", manifest("same").as_bytes());
        write("b.toml", manifest("same").as_bytes());
        write("c.toml", b"\xff\xfe");
        write("d.toml", &vec![b'#'; 70_000]);
        write("e.toml", manifest("e").as_bytes());
        let mut directory = Directory::new(place.path().to_owned());
        let changes = directory.look().unwrap();
        assert_eq!(found(&changes), [("same", true), ("e", true)]);
        let parts = ["b.toml: `name` is same, which ", "c.toml: ", "d.toml: the manifest is longer"];
        assert_eq!(changes.warnings.len(), parts.len(), "{changes:?}");
        for (warning, part) in changes.warnings.iter().zip(parts) {
            assert!(warning.contains(part), "{warning}");
        }
        assert!(directory.look().unwrap().warnings.is_empty());
        // After the first file is gone, the second one gets the name.
        fs::remove_file(place.path().join("a.toml")).unwrap();
        let names = directory.look().unwrap();
        assert_eq!(names.manifests[0].0.file, place.path().join("b.toml"));
    }
}
