//! Keeps a job whose inputs are compiled for one processor away from workers with another.
//!
//! A *compiled input* is an executable file or a shared library in the ELF format, for x86-64 or ARM64. It may be mere
//! data, so it makes a job wait for a worker that does not exist yet only if the command begins with it.

use std::io::Read;

use mutirao_files::TreePath;
use mutirao_wire::Needs;
use mutirao_wire::conda::BUNDLE;
use mutirao_wire::software::is_platform;

use super::inputs::InputFiles;
use crate::connection::Connection;
use crate::question::command_workers;

/// The platforms as workers name them, each with its processor's number in an ELF header.
const PLATFORMS: [(&str, u8); 2] = [("linux-x86_64", 62), ("linux-aarch64", 183)];

/// How many files of one upload are opened. On some file systems every file is executable.
const MAX_OPENED: usize = 2000;

/// A compiled input, and the platform that it is for.
pub(crate) type CompiledInput = (TreePath, &'static str);

fn platform_of(mut file: impl Read) -> Option<&'static str> {
    let mut header = [0; 20];
    file.read_exact(&mut header).ok().filter(|()| header.starts_with(b"\x7fELF\x02\x01"))?;
    PLATFORMS.iter().find(|(_, processor)| header[18..] == [*processor, 0]).map(|(platform, _)| *platform)
}

impl InputFiles {
    /// The compiled inputs. Call it once all inputs are added, because they are searched only once. A software bundle
    /// is left out, because it states its own needs.
    pub(crate) fn compiled(&self) -> &[CompiledInput] {
        self.compiled.get_or_init(|| {
            let mut candidates = Vec::new();
            for (name, file) in self.scan.tree.files() {
                let last = name.last();
                let last = last.top_level_name().unwrap_or_default();
                let is_library = last.ends_with(".so") || last.contains(".so.");
                if (is_library || file.is_executable()) && name.first().top_level_name() != Some(BUNDLE) {
                    candidates.push((!is_library && last.contains('.'), name, file.content));
                }
            }
            candidates.sort_by_key(|(is_unlikely, ..)| *is_unlikely);
            // The upload reports a file that cannot be read.
            let identify = |content| platform_of(self.scan.local.open(content, 0).ok()?);
            let opened = candidates.into_iter().take(MAX_OPENED);
            opened.filter_map(|(_, name, content)| Some((name.clone(), identify(content)?))).collect()
        })
    }

    /// The platform that jobs with these inputs must ask this master for, if any, where their commands are unknown.
    pub(crate) fn platform(&self, master: &Connection) -> Option<&'static str> {
        let compiled = Some(Vec::from_iter(self.compiled())).filter(|all| !all.is_empty())?;
        WorkerPlatforms::of(master).deciding(&compiled, None).map(|(_, platform)| *platform)
    }
}

/// Adds a platform to `needs`. Returns false and changes nothing if they name a platform already, or are full.
pub(crate) fn restrict(needs: &mut Needs, platform: &str) -> bool {
    let is_open = !needs.named().iter().any(|(name, _)| is_platform(name.as_str()));
    is_open && needs.with_name(platform).map(|restricted| *needs = restricted).is_some()
}

/// The platforms of a master's own workers.
pub(crate) struct WorkerPlatforms {
    names: Vec<String>,
    /// Whether some workers do not report theirs, such as third-party ones. They get no job that needs a platform.
    has_unknown: bool,
}

impl WorkerPlatforms {
    /// Asks the master. If it does not tell, no job is restricted.
    pub(crate) fn of(master: &Connection) -> WorkerPlatforms {
        let Some(workers) = command_workers(master) else {
            return WorkerPlatforms { names: Vec::new(), has_unknown: true };
        };
        let mut platforms = WorkerPlatforms { names: Vec::new(), has_unknown: false };
        for (_, resources) in workers {
            let names = resources.named.all().iter().map(|(name, _)| name.to_string());
            let own = Vec::from_iter(names.filter(|name| is_platform(name)));
            platforms.has_unknown |= own.is_empty();
            platforms.names.extend(own);
        }
        platforms
    }

    /// Whether some worker has another platform than this one.
    pub(crate) fn has_other_than(&self, platform: &str) -> bool {
        self.names.iter().any(|name| name != platform)
    }

    /// The input whose platform a job must ask for, if any. That is `program`, with which its command begins, or else
    /// one for the platform that most are for. A tie means that the user has provided for both.
    pub(crate) fn deciding<'a>(
        &self,
        inputs: &[&'a CompiledInput],
        program: Option<&TreePath>,
    ) -> Option<&'a CompiledInput> {
        let started = inputs.iter().find(|(name, _)| Some(name) == program);
        let count = |platform: &str| inputs.iter().filter(|(_, own)| *own == platform).count();
        let usual = PLATFORMS.iter().map(|(platform, _)| *platform).find(|it| 2 * count(it) > inputs.len());
        let input = started.or_else(|| inputs.iter().find(|(_, platform)| Some(*platform) == usual))?;
        let is_offered = self.names.iter().any(|name| name == input.1);
        let is_safe =
            if self.has_unknown { is_offered && self.has_other_than(input.1) } else { is_offered || started.is_some() };
        is_safe.then_some(input)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const X86: &str = PLATFORMS[0].0;
    const ARM: &str = PLATFORMS[1].0;

    #[test]
    fn only_a_whole_header_for_a_known_processor_has_a_platform() {
        let header = |processor: u8| [&b"\x7fELF\x02\x01"[..], &[0; 12], &[processor, 0]].concat();
        assert_eq!([62, 183, 243].map(|it| platform_of(&header(it)[..])), [Some(X86), Some(ARM), None]);
        assert_eq!(platform_of(&header(62)[..19]), None);
        assert_eq!(platform_of(&[b"#!/bin", &header(62)[6..]].concat()[..]), None);
    }

    #[test]
    fn a_job_is_restricted_unless_that_could_strand_one_that_works() {
        // The inputs are named `0`, `1` and so on, and `?` is a worker that does not report its platform.
        for (inputs, program, workers, expected) in [
            (&[X86][..], "other", &[X86, ARM][..], Some(X86)),
            (&[X86], "other", &[X86], Some(X86)),
            (&[X86], "other", &[ARM], None),
            (&[X86], "0", &[ARM], Some(X86)),
            (&[X86], "0", &[], Some(X86)),
            (&[X86, ARM], "other", &[X86, ARM], None),
            (&[X86, ARM, ARM], "other", &[X86, ARM], Some(ARM)),
            (&[X86, ARM, ARM], "0", &[X86, ARM], Some(X86)),
            (&[X86], "0", &["?", X86], None),
            (&[X86], "0", &["?", ARM], None),
            (&[X86], "0", &["?", X86, ARM], Some(X86)),
        ] {
            let path = |name: &str| TreePath::parse(name).unwrap();
            let compiled = Vec::from_iter(inputs.iter().enumerate().map(|(at, it)| (path(&at.to_string()), *it)));
            let names = workers.iter().filter(|it| **it != "?").map(ToString::to_string).collect();
            let platforms = WorkerPlatforms { names, has_unknown: workers.contains(&"?") };
            let chosen = platforms.deciding(&Vec::from_iter(&compiled), Some(&path(program)));
            assert_eq!(chosen.map(|input| input.1), expected, "{inputs:?} {program} {workers:?}");
        }
    }
}
