//! Monitors the directory of manifests, so that services can be added and removed while the node runs.
//!
//! A manifest is `X.toml`, `NAME/NAME.toml` or `NAME/service.toml`. Other TOML files in subdirectories are ignored,
//! because projects have their own, and users move manifests into a subdirectory to disable them. Files that belong to
//! no service are reported once.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use mutirao_os::FileStamp;
use mutirao_wire::{ServiceName, text};

use super::manifest::ProgramManifest;

/// The maximum size of a manifest. A typical one has only a few lines.
const MAX_BYTES: u64 = 64 * 1024;

/// The maximum number of unused paths listed in one message.
const MAX_NAMED: usize = 10;

/// A directory, with its state at the last check.
#[derive(Debug, Default)]
pub(super) struct ManifestDirectory {
    path: PathBuf,
    seen: BTreeMap<PathBuf, WatchedManifest>,
    /// Files whose names almost end in `.toml`. Each causes one warning.
    misnamed: BTreeSet<PathBuf>,
    /// Other files and folders that belong to no service. Each is reported once.
    unused: BTreeSet<PathBuf>,
    /// Whether the last check failed to read the directory.
    is_unreadable: bool,
}

#[derive(Debug, Default)]
struct WatchedManifest {
    /// The text of the file at the last scan, or the read error. It is kept so that the same problem is not reported
    /// twice.
    text: Option<Result<String, String>>,
    /// Last valid manifest of this file.
    valid: Option<ValidManifest>,
}

#[derive(Clone, Debug, PartialEq)]
struct ValidManifest {
    manifest: ProgramManifest,
    /// Sizes and modification times of the program's files. Other metadata is ignored, because a new hard link or
    /// changed permissions must not restart the service.
    files: BTreeMap<PathBuf, (u64, SystemTime)>,
}

/// The result of scanning the manifest directory.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ManifestChanges {
    /// All valid manifests, each with a flag that is true if the manifest or its program is new or has changed.
    pub(super) manifests: Vec<(ProgramManifest, bool)>,
    /// New problems.
    pub(super) warnings: Vec<String>,
    /// A message listing new files that belong to no service. It is not a warning, because they may be modules or data.
    pub(super) note: Option<String>,
}

impl ManifestDirectory {
    pub(super) fn new(path: PathBuf) -> ManifestDirectory {
        ManifestDirectory { path, ..ManifestDirectory::default() }
    }

    /// Checks the directory. If it cannot be read, the state does not change.
    pub(super) fn scan(&mut self) -> io::Result<ManifestChanges> {
        let mut files = BTreeSet::new();
        let mut misnamed = BTreeSet::new();
        let mut others = BTreeSet::new();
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
        let mut changes = ManifestChanges::default();
        for path in misnamed.difference(&self.misnamed) {
            let shown = path.display();
            changes
                .warnings
                .push(format!("ignoring {shown}: the name of a manifest must end in .toml, such as sums.toml"));
        }
        self.misnamed = misnamed;
        self.seen.retain(|path, _| files.contains(path));
        let mut names: BTreeMap<ServiceName, PathBuf> = BTreeMap::new();
        for path in files {
            let is_new = self.check_manifest(&path, &mut changes.warnings);
            let Some(valid) = self.seen.get(&path).and_then(|seen| seen.valid.as_ref()) else { continue };
            let name = &valid.manifest.offer.name;
            if let Some(first) = names.get(name) {
                if is_new {
                    changes.warnings.push(duplicate_name_warning(&path, name.as_str(), first));
                }
                continue;
            }
            names.insert(name.clone(), path);
            changes.manifests.push((valid.manifest.clone(), is_new));
        }
        self.report_unused(others, &mut changes);
        Ok(changes)
    }

    /// Reports the paths in `unused` that no manifest refers to, unless they were reported before.
    fn report_unused(&mut self, mut unused: BTreeSet<PathBuf>, changes: &mut ManifestChanges) {
        let valid = self.seen.values().filter_map(|seen| seen.valid.as_ref());
        let used = valid.flat_map(|valid| valid.files.keys().chain([&valid.manifest.dir]));
        let used: Vec<PathBuf> = used.flat_map(std::path::absolute).collect();
        let is_used = |path: PathBuf| used.iter().any(|used| used.starts_with(&path));
        unused.retain(|path| !std::path::absolute(path).is_ok_and(is_used));
        let (folders, files): (Vec<_>, Vec<_>) = unused.difference(&self.unused).partition(|path| path.is_dir());
        let rule = "a service in the folder NAME needs the manifest NAME.toml or service.toml there";
        changes.warnings.extend(format_paths(&folders).map(|folders| format!("ignoring {folders}: {rule}")));
        changes.note = format_paths(&files).map(|files| {
            format!("these files are not service manifests, and no manifest's `command` names them: {files}")
        });
        self.unused = unused;
    }

    /// Scans the directory again. Returns `None` if it cannot be read, and logs a warning only for the first failure in
    /// a row.
    pub(super) fn rescan(&mut self) -> Option<ManifestChanges> {
        let changes = self.scan();
        if let (Err(error), false) = (&changes, self.is_unreadable) {
            log::warn!("{}: {error}; the services already loaded stay as they are", self.path.display());
        }
        self.is_unreadable = changes.is_err();
        changes.ok()
    }

    /// Checks one manifest. Returns true if it is valid and either the manifest or its program is new or has changed.
    fn check_manifest(&mut self, path: &Path, warnings: &mut Vec<String>) -> bool {
        let seen = self.seen.entry(path.to_owned()).or_default();
        let text = read(path).map_err(|error| format!("{}: {error}", path.display()));
        let is_same = seen.text.as_ref() == Some(&text);
        let stays = if seen.valid.is_some() { "; the service stays as it was" } else { "" };
        let manifest = match (seen.text.insert(text), &seen.valid) {
            (Ok(_), Some(valid)) if is_same => Ok(valid.manifest.clone()),
            _ if is_same => return false,
            (Ok(text), _) => ProgramManifest::read(path, text).map_err(|error| error + stays),
            (Err(error), _) => Err(error.clone()),
        };
        let Ok(manifest) = manifest.map_err(|warning| warnings.push(warning)) else { return false };
        let state = |file: PathBuf| {
            let stamp = FileStamp::at(&file).ok()?;
            Some((file, stamp.size_and_time()))
        };
        let files = manifest.files().filter_map(state).collect();
        let valid = Some(ValidManifest { manifest, files });
        let is_new = seen.valid != valid;
        seen.valid = valid;
        is_new
    }
}

/// Lists a directory, except for hidden files, such as editor backups, and Python's cache.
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

/// Formats the first few paths and a count of the rest. `None` if there are no paths.
fn format_paths(paths: &[&PathBuf]) -> Option<String> {
    let mut names: Vec<String> = paths.iter().take(MAX_NAMED).map(|path| path.display().to_string()).collect();
    names.extend((paths.len() > MAX_NAMED).then(|| format!("and {} more", paths.len() - MAX_NAMED)));
    (!names.is_empty()).then(|| names.join(", "))
}

/// Whether a file looks like a misnamed manifest: `x.TOML`, or `x.toml.txt`, which Windows may display as `x.toml`.
/// Names such as `x.toml.bak` and `x.toml~` do not count, because they are deliberate.
fn is_nearly_toml(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    name.ends_with(".toml") || name.ends_with(".toml.txt")
}

fn duplicate_name_warning(path: &Path, name: &str, first: &Path) -> String {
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

    fn found(changes: &ManifestChanges) -> Vec<(&str, bool)> {
        changes.manifests.iter().map(|(manifest, is_new)| (manifest.offer.name.as_str(), *is_new)).collect()
    }

    #[test]
    fn added_changed_invalid_and_removed_manifests_are_detected() {
        let dir = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| fs::write(dir.path().join(file), text).unwrap();
        let mut directory = ManifestDirectory::new(dir.path().to_owned());
        assert_eq!(directory.scan().unwrap(), ManifestChanges::default());

        write("a.toml", &manifest("a"));
        write("b.toml", &manifest("b"));
        write(".hidden.toml", &manifest("c"));
        write("readme.txt", "name = 1");
        assert_eq!(found(&directory.scan().unwrap()), [("a", true), ("b", true)]);
        assert_eq!(found(&directory.scan().unwrap()), [("a", false), ("b", false)]);

        write("a.toml", &format!("{}concurrency = 2\n", manifest("a")));
        assert_eq!(found(&directory.scan().unwrap()), [("a", true), ("b", false)]);

        write("run.sh", "echo changed");
        assert_eq!(
            found(&directory.scan().unwrap()),
            [("a", true), ("b", true)],
            "a script of the command is part of it"
        );

        write("a.toml", "name = ");
        let changes = directory.scan().unwrap();
        assert_eq!(found(&changes), [("a", false), ("b", false)], "the good one stays");
        assert!(changes.warnings.len() == 1 && changes.warnings[0].contains("a.toml: line 1"), "{changes:?}");
        assert!(directory.scan().unwrap().warnings.is_empty(), "said once");

        write("a.toml", &manifest("a"));
        assert_eq!(found(&directory.scan().unwrap()), [("a", true), ("b", false)]);
        fs::remove_file(dir.path().join("a.toml")).unwrap();
        assert_eq!(found(&directory.scan().unwrap()), [("b", false)]);
    }

    #[test]
    fn a_manifest_whose_name_nearly_ends_in_toml_is_warned_about_once() {
        let dir = tempfile::tempdir().unwrap();
        for file in ["a.TOML", "b.toml.txt", "c.toml.bak", "run.sh", ".d.toml.txt"] {
            fs::write(dir.path().join(file), manifest("a")).unwrap();
        }
        let mut directory = ManifestDirectory::new(dir.path().to_owned());
        let warnings = directory.scan().unwrap().warnings;
        assert!(warnings.len() == 2 && warnings[0].contains("a.TOML: the name"), "{warnings:?}");
        assert!(warnings[1].contains("b.toml.txt: the name of a manifest must end in .toml"), "{warnings:?}");
        assert!(directory.scan().unwrap().warnings.is_empty(), "said once");
    }

    #[test]
    fn services_may_have_folders_and_unused_files_are_reported_once() {
        let dir = tempfile::tempdir().unwrap();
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
            let file = dir.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, manifest(name)).unwrap();
        }
        let mut directory = ManifestDirectory::new(dir.path().to_owned());
        let changes = directory.scan().unwrap();
        assert_eq!(found(&changes), [("a", true), ("b", true), ("c", true)]);
        assert_eq!(changes.manifests[0].0.dir, dir.path().join("a"));
        assert!(changes.warnings.len() == 1 && changes.warnings[0].contains("off: a service in"), "{changes:?}");
        let note = changes.note.unwrap();
        assert!(note.contains("second.toml") && note.contains("forgotten.py") && !note.contains("run.sh"), "{note}");
        let again = directory.scan().unwrap();
        assert!(again.warnings.is_empty() && again.note.is_none(), "{again:?}");
    }

    #[test]
    fn a_manifest_may_be_saved_by_windows() {
        let dir = tempfile::tempdir().unwrap();
        let text = format!("\u{feff}{}", manifest("a").replace('\n', "\r\n"));
        fs::write(dir.path().join("a.toml"), text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>())
            .unwrap();
        let mut directory = ManifestDirectory::new(dir.path().to_owned());
        assert_eq!(found(&directory.scan().unwrap()), [("a", true)]);
    }

    #[test]
    fn duplicate_names_and_unreadable_files_only_cause_warnings() {
        let dir = tempfile::tempdir().unwrap();
        let write = |file: &str, bytes: &[u8]| fs::write(dir.path().join(file), bytes).unwrap();
        write("a.toml", manifest("same").as_bytes());
        write("b.toml", manifest("same").as_bytes());
        write("c.toml", b"S\xe3o");
        write("d.toml", &vec![b'#'; 70_000]);
        write("e.toml", manifest("e").as_bytes());
        let mut directory = ManifestDirectory::new(dir.path().to_owned());
        let changes = directory.scan().unwrap();
        assert_eq!(found(&changes), [("same", true), ("e", true)]);
        let parts = ["b.toml: `name` is same, which ", "c.toml: ", "d.toml: the manifest is longer"];
        assert_eq!(changes.warnings.len(), parts.len(), "{changes:?}");
        for (warning, part) in changes.warnings.iter().zip(parts) {
            assert!(warning.contains(part), "{warning}");
        }
        assert!(directory.scan().unwrap().warnings.is_empty());
        // Once `a.toml` is gone, `b.toml` may use the service name that both declared.
        fs::remove_file(dir.path().join("a.toml")).unwrap();
        let names = directory.scan().unwrap();
        assert_eq!(names.manifests[0].0.file, dir.path().join("b.toml"));
    }
}
