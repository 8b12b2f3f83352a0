//! Makes the wheel of a `-e` project behave like an editable install.
//!
//! pip builds the wheel. It is then repacked with the current files of its import packages, as far as [`Privacy`]
//! lets them leave the lab. What the build has made stays. The same files always give the same bytes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{MAIN_SEPARATOR, Path, PathBuf};
use std::sync::Arc;

use mutirao_files::local::{hash_file, with_path};
use mutirao_files::scan::{Privacy, Withheld};
use mutirao_os::FileStamp;
use mutirao_wire::text::printable;
use serde::{Deserialize, Serialize};
use zip::write::SimpleFileOptions;
use zip::{ZipArchive, ZipWriter};

use crate::installed::sources::package_files;
use crate::requirements::{SourceHashes, is_code};
use crate::step::listed;
use crate::{SoftwareReporter, in_job};

/// A project and its wheel. A *name* is a path inside the wheel.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct EditableProject {
    pub(crate) project: PathBuf,
    wheel: String,
    /// The source paths of the project's import packages and top-level modules, by name.
    roots: BTreeMap<String, PathBuf>,
    /// The wheel entries that only a rebuild can update.
    built: BTreeSet<String>,
    /// The source path and hash of each file that is copied from the project.
    files: BTreeMap<String, (PathBuf, String)>,
    /// The names that have already been reported to the user.
    pub(crate) reported: BTreeSet<String>,
}

impl EditableProject {
    /// Traces the contents of a wheel that pip has built to its `sources`. Warns about code without a clear origin.
    pub(crate) fn trace(
        project: &Path,
        wheel: &Path,
        sources: &SourceHashes,
        reporter: SoftwareReporter,
    ) -> io::Result<EditableProject> {
        let mut archive = ZipArchive::new(File::open(wheel)?)?;
        let mut sums = BTreeMap::new();
        for index in 0..archive.len() {
            let entry = archive.by_index_raw(index)?;
            if !entry.is_dir() {
                sums.insert(String::from_utf8_lossy(entry.name_raw()).into_owned(), entry.crc32());
            }
        }
        let sum_of = |path: &Path| fs::read(path).ok().map(|bytes| crc32fast::hash(&bytes));
        // Each source file that is identical to a wheel entry counts as a vote for the origin of that entry's parent
        // directories.
        let mut votes = BTreeMap::<&Path, BTreeMap<&Path, usize>>::new();
        for source in sources.keys().map(Path::new).filter(|path| path.starts_with(project)) {
            let sum = sum_of(source);
            let copies = sums.iter().filter(|(_, other)| Some(**other) == sum).map(|(name, _)| Path::new(name));
            for copy in copies.filter(|copy| copy.file_name() == source.file_name()) {
                for (name, location) in copy.ancestors().zip(source.ancestors()).take_while(|(_, it)| *it != project) {
                    *votes.entry(name).or_default().entry(location).or_default() += 1;
                    // The build may rename a package, but nothing inside it.
                    if name.file_name() != location.file_name() {
                        break;
                    }
                }
            }
        }
        let wheel = wheel.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let mut found = EditableProject { project: project.to_owned(), wheel, ..EditableProject::default() };
        let mut unclear = BTreeSet::new();
        for module in sums.keys().filter(|name| name.ends_with(".py") && !name.contains(".data/")) {
            let packages = module.match_indices('/').map(|(end, _)| &module[..end]);
            let mut names = packages.chain((!module.contains('/')).then_some(&**module));
            match names.find_map(|name| Some((name.to_owned(), origin(name, votes.get(Path::new(name))?)?))) {
                Some((name, location)) => _ = found.roots.insert(name, location),
                None => unclear.extend(module.split_once('/').map(|(package, _)| package.to_owned())),
            }
        }
        let what = "gets only the built files of these packages, because their source directories were not found";
        found.report(reporter, "warning", what, &unclear);
        found.files = found.current_files(sources)?;
        found.files.retain(|name, (path, _)| sums.get(name).is_some_and(|sum| Some(*sum) == sum_of(path)));
        found.built = sums.into_keys().filter(|name| !found.files.contains_key(name)).collect();
        Ok(found)
    }

    /// The files of the import packages except the built ones, by name, each with whether it may leave the lab.
    fn walk(&self) -> io::Result<BTreeMap<String, (PathBuf, bool)>> {
        let privacy = Arc::new(Privacy::new(&self.project));
        let mut found = BTreeMap::new();
        for (name, root) in self.roots.iter().filter(|(_, root)| root.exists()) {
            for (path, may_leave) in package_files(&privacy, root, |_, _| true) {
                let within = path.strip_prefix(root).map_err(io::Error::other)?.to_string_lossy();
                let name = format!("{name}/{}", within.replace(MAIN_SEPARATOR, "/")).trim_end_matches('/').to_owned();
                if !self.built.contains(&name) {
                    found.insert(name, (path, may_leave));
                }
            }
        }
        Ok(found)
    }

    /// The built entries that are copies of files which must stay in the lab. Build backends follow links, and take
    /// every module. But they take a data file that Git ignores only if the project's settings name it.
    fn withheld_from_build(&self) -> BTreeSet<String> {
        let privacy = Privacy::new(&self.project);
        let is_withheld = |name: &&String| {
            let in_roots =
                self.roots.iter().filter_map(|(top, root)| match Path::new(name).strip_prefix(top).ok()? {
                    within if within.as_os_str().is_empty() => Some(root.clone()),
                    within => Some(root.join(within)),
                });
            let mut sources = in_roots.chain([self.project.join(name), self.project.join("src").join(name)]);
            sources.find(|path| path.is_file()).is_some_and(|path| {
                let is_named = |reason: &Withheld| matches!(reason, Withheld::GitIgnored | Withheld::Hidden);
                privacy.reasons_in_package(&path).iter().any(|reason| name.ends_with(".py") || !is_named(reason))
            })
        };
        self.built.iter().filter(is_withheld).cloned().collect()
    }

    fn current_files(&self, sources: &SourceHashes) -> io::Result<BTreeMap<String, (PathBuf, String)>> {
        let hash = |path: &Path| match sources.get(&*path.to_string_lossy()) {
            Some(hash) => Ok(hash.clone()),
            None => hash_file(path).map(|(content, _)| content.to_string()).map_err(with_path(path)),
        };
        let sent = self.walk()?.into_iter().filter(|(_, (_, may_leave))| *may_leave);
        sent.map(|(name, (path, _))| hash(&path).map(|hash| (name, (path, hash)))).collect()
    }

    /// The names of the files that stay in the lab.
    pub(crate) fn omitted(&self) -> io::Result<Vec<String>> {
        Ok(self.walk()?.into_iter().filter(|(_, (_, may_leave))| !may_leave).map(|(name, _)| name).collect())
    }

    /// The entries of `PYTHONPATH` with which jobs import the packages from their copy of `root`. `None` if the project
    /// is elsewhere, and with a warning if its sources do not work without the build.
    pub(crate) fn search_path_in(&self, root: &Path, reporter: SoftwareReporter) -> Option<Vec<String>> {
        self.project.strip_prefix(root).ok()?;
        let mut entries = Vec::new();
        for (name, source) in &self.roots {
            let entry = source.ancestors().nth(Path::new(name).iter().count());
            let is_complete = |entry: &&Path| {
                source.ends_with(name)
                    && self.built.iter().all(|it| !Path::new(it).starts_with(name) || entry.join(it).exists())
            };
            let Some(entry) = entry.filter(is_complete) else {
                let what = "is imported from a built copy, so its `__file__` is not in the project; to avoid that, \
                    activate an environment that has it";
                self.report(reporter, "warning", what, &BTreeSet::from([name.clone()]));
                return None;
            };
            entries.push(in_job(root, entry)?);
        }
        Some(entries)
    }

    /// Whether the wheel has the current files.
    pub(crate) fn is_current(&self, sources: &SourceHashes) -> bool {
        self.current_files(sources).is_ok_and(|files| files == self.files) && self.withheld_from_build().is_empty()
    }

    /// Whether repacking is enough after a change of this file, because nothing seems to be built from it.
    pub(crate) fn can_repack_for(&self, path: &Path) -> bool {
        self.roots.iter().any(|(name, root)| {
            let Ok(within) = path.strip_prefix(root) else { return false };
            let stem = Path::new(name).join(within).with_extension("").to_string_lossy().replace(MAIN_SEPARATOR, "/");
            let is_python = path.extension().is_some_and(|end| end == "py");
            let may_be_compiled = !self.wheel.ends_with("-any.whl") && !is_python && is_code(&path.to_string_lossy());
            !may_be_compiled && !self.built.iter().any(|name| name.starts_with(&stem) && !name.contains(".dist-info/"))
        })
    }

    /// Repacks the project's wheel in `dir` with the current files, and reports newly added or omitted ones.
    pub(crate) fn repack(&mut self, dir: &Path, sources: &SourceHashes, reporter: SoftwareReporter) -> io::Result<()> {
        self.built = &self.built - &self.withheld_from_build();
        let files = self.current_files(sources)?;
        let mut archive = ZipArchive::new(File::open(dir.join(&self.wheel))?)?;
        let mut packed = ZipWriter::new(File::create_new(dir.join("new"))?);
        for name in &self.built {
            if name.split_once('/').is_some_and(|(dir, file)| dir.ends_with(".dist-info") && file == "RECORD") {
                packed.start_file(name, SimpleFileOptions::default())?;
                let mut record = csv::Writer::from_writer(&mut packed);
                for name in self.built.iter().chain(files.keys()) {
                    record.write_record([name, "", ""])?;
                }
                record.flush()?;
            } else {
                let index = archive.index_for_name(name).ok_or(io::ErrorKind::InvalidData)?;
                packed.raw_copy_file(archive.by_index_raw(index)?)?;
            }
        }
        for (name, (path, _)) in &files {
            let mut file = File::open(path).map_err(with_path(path))?;
            let FileStamp { mode, size, .. } = FileStamp::of(&file.metadata()?);
            let options = SimpleFileOptions::default().unix_permissions(if mode & 0o100 == 0 { 0o644 } else { 0o755 });
            packed.start_file(name, options.large_file(size >= u32::MAX.into()))?;
            io::copy(&mut file, &mut packed)?;
        }
        packed.finish()?;
        fs::remove_file(dir.join(&self.wheel))?;
        // setuptools gives editable wheels the same build tag. Workers recognise them by it.
        if let [name, version, .., python, abi, platform] = Vec::from_iter(self.wheel.split('-'))[..] {
            self.wheel = format!("{name}-{version}-0.editable-{python}-{abi}-{platform}");
        }
        fs::rename(dir.join("new"), dir.join(&self.wheel))?;

        let was_sent = |name: &String| self.files.contains_key(name) && files.contains_key(name);
        let is_new = |name: &String| !self.reported.contains(name) && !was_sent(name);
        let (added, ignored): (BTreeSet<_>, _) =
            self.walk()?.into_keys().filter(is_new).partition(|name| files.contains_key(name));
        self.report(reporter, "note", "also sends", &added);
        let what =
            "does not send these private, hidden or ignored files (to send one, add the line !NAME to .mutiraoignore)";
        self.report(reporter, "note", what, &ignored);
        self.reported.extend(added.into_iter().chain(ignored));
        self.files = files;
        Ok(())
    }

    fn report(&self, reporter: SoftwareReporter, level: &str, what: &str, names: &BTreeSet<String>) {
        if !names.is_empty() {
            (reporter.line)(&printable(&format!(
                "{level}: the editable package {} {what}: {}",
                self.project.display(),
                listed(names)
            )));
        }
    }
}

/// The source directory with the most votes, preferring conventional layouts. `None` for a tie.
fn origin(name: &str, votes: &BTreeMap<&Path, usize>) -> Option<PathBuf> {
    let in_src = Path::new("src").join(name);
    let rank = |it: &Path| (votes[it], it.ends_with(name), Reverse(it.components().count()), it.ends_with(&in_src));
    let best = votes.keys().max_by_key(|location| rank(location))?;
    votes.keys().all(|other| other == best || rank(other) != rank(best)).then(|| best.to_path_buf())
}
