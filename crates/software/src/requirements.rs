//! Reads a `pip:` section with the files that it names, and finds the sources of its local packages.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use mutirao_files::local::{hash_file, with_path};
use percent_encoding::percent_decode_str;

use crate::conda::environment_file::{expand_variables, lines, read_text};

/// The maximum nesting of requirements files. Anything deeper is treated as a cycle.
const MAX_DEPTH: usize = 20;

/// The name endings of the source files from which packages are built.
const SOURCE_SUFFIXES: &str = ".py .pyx .pxd .pxi .c .cc .cpp .cxx .cu .h .hpp .f .f90 .rs .toml .cfg .in .build .cmake \
    cmakelists.txt makefile requirements.txt version";

/// The lines for pip, which runs in the directory of the environment file.
#[derive(Debug, Default)]
pub(crate) struct PipRequirements {
    /// The requirements to install. `-e` is dropped, because workers do not have the sources.
    pub(crate) wanted: Vec<String>,
    pub(crate) constraints: Vec<String>,
    /// Options for pip, such as `--index-url`.
    pub(crate) options: Vec<String>,
    /// The directories and archives among `wanted`.
    pub(crate) local: Vec<PathBuf>,
    /// The local packages that had `-e`.
    pub(crate) editable: Vec<PathBuf>,
    /// The directory in which pip runs.
    dir: PathBuf,
    /// The concatenated text of the section and all included files.
    pub(crate) text: String,
}

/// The hashes of files, by their paths.
pub(crate) type SourceHashes = BTreeMap<String, String>;

impl PipRequirements {
    /// Parses a `pip:` section. `dir` is the directory of the environment file. The error names any file that cannot be
    /// read.
    pub(crate) fn read(section: &str, dir: &Path) -> io::Result<PipRequirements> {
        let mut found = PipRequirements { dir: dir.to_owned(), ..PipRequirements::default() };
        found.add(section, dir, false, 0)?;
        found.local = found.wanted.iter().filter_map(|line| local_path(line, dir)).collect();
        Ok(found)
    }

    fn add(&mut self, text: &str, dir: &Path, constrains: bool, depth: usize) -> io::Result<()> {
        if depth > MAX_DEPTH {
            return Err(io::Error::other("the requirements files include each other"));
        }
        self.text += text;
        for line in lines(&text.replace("\\\n", " ")) {
            let constraints = option_value(line, "-c", "--constraint");
            let included = option_value(line, "-r", "--requirement").or(constraints);
            let links = option_value(line, "-f", "--find-links").map(|location| dir.join(location));
            if let Some(path) =
                included.filter(|location| !location.starts_with("http:") && !location.starts_with("https:"))
            {
                let path = dir.join(without_scheme(&expand_variables(path)));
                let text = read_text(&path).map_err(with_path(&path))?;
                self.add(&text, path.parent().unwrap_or(dir), constraints.is_some(), depth + 1)?;
            } else if let Some(links) = links.filter(|location| location.exists()) {
                self.options.push(format!("--find-links {}", serde_json::to_string(&links)?));
            } else if let Some(package) = option_value(line, "-e", "--editable") {
                // Without a slash, pip would look for that name in the index.
                let is_bare = !package.contains(['/', '\\', ':']) && !package.starts_with('.');
                let package = if is_bare { format!("./{package}") } else { package.to_owned() };
                self.editable.extend(local_path(&package, &self.dir));
                self.wanted.push(package);
            } else if line.starts_with('-') && included.is_none() && line != "--require-hashes" {
                self.options.push(line.to_owned());
            } else if constrains {
                self.constraints.push(line.to_owned());
            } else {
                self.wanted.push(line.to_owned());
            }
        }
        Ok(())
    }

    /// Hashes the source files of the local packages: code, everything inside a Python package, and files with one of
    /// the `shipped` names. Other files are ignored, because with `-e .` job results are in the same directory.
    pub(crate) fn sources(&self, shipped: &BTreeSet<String>) -> SourceHashes {
        let mut sources = SourceHashes::new();
        let mut seen = BTreeSet::new();
        let mut pending = Vec::from_iter(self.local.iter().map(|path| (path.clone(), path.is_file())));
        while let Some((path, counts)) = pending.pop() {
            if counts && path.is_file() {
                let hash = hash_file(&path).map(|(content, _)| content.to_string()).unwrap_or_default();
                sources.insert(path.display().to_string(), hash);
            }
            let Ok(entries) = fs::read_dir(&path) else { continue };
            let has = |name: &str| path.join(name).exists();
            let is_installed = has("pyvenv.cfg") || has("conda-meta") || has("CACHEDIR.TAG");
            if is_installed || !seen.insert(path.canonicalize().unwrap_or_default()) {
                continue;
            }
            let is_top = self.local.contains(&path);
            let is_package = !is_top && (counts || has("__init__.py"));
            for entry in entries.flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                let is_generated = name == "__pycache__" || name.ends_with(".egg-info") || is_top && name == "build";
                if shipped.contains(&name) {
                    pending.push((entry.path(), is_package || entry.path().is_file()));
                } else if !is_generated && !name.starts_with('.') {
                    pending.push((entry.path(), is_package || is_code(&name)));
                }
            }
        }
        sources
    }
}

/// Whether a file with this name is a source or build file.
pub(crate) fn is_code(name: &str) -> bool {
    let lower = name.to_lowercase();
    SOURCE_SUFFIXES.split(' ').any(|end| lower.ends_with(end))
}

/// The value, if the line has this option.
fn option_value<'a>(line: &'a str, short: &str, long: &str) -> Option<&'a str> {
    let rest = line.strip_prefix(long).or_else(|| line.strip_prefix(short))?;
    Some(rest.trim_start_matches([' ', '\t', '=']).trim_matches(['"', '\'']))
}

fn without_scheme(location: &str) -> String {
    let Some(path) = location.strip_prefix("file:") else { return location.to_owned() };
    let path = path.strip_prefix(if cfg!(windows) { "///" } else { "//" }).unwrap_or(path);
    percent_decode_str(path).decode_utf8_lossy().into_owned()
}

/// The real path in a requirement such as `./lib[fast]` or `lib @ file:///src/lib`.
pub(crate) fn local_path(line: &str, dir: &Path) -> Option<PathBuf> {
    let location = line.find("file:").map_or(line, |start| &line[start..]);
    let location = expand_variables(location.split(['[', ';', '#']).next()?.split(" --").next()?.trim());
    if location.contains(['/', '\\', '.']) { dir.join(without_scheme(&location)).canonicalize().ok() } else { None }
}
