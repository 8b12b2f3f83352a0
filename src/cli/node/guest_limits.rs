//! `--guest-limit`: the resource limits of a sandboxed command.

use mutirao_batch::fields::parse_memory;
use mutirao_cli_support::options::OptionError;
use mutirao_process::sandbox::SandboxLimits;

/// Parses the values of `--guest-limit`. `memory` is the worker's memory for jobs in bytes, where 0 means all usable
/// memory.
pub(super) fn limits(values: &[String], memory: u64, slots: u32) -> Result<SandboxLimits, OptionError> {
    let memory = if memory == 0 { mutirao_service::usable_memory() } else { memory };
    let mut limits = SandboxLimits { default_memory: memory / 2 / u64::from(slots.max(1)), ..SandboxLimits::default() };
    for text in values.iter().flat_map(|value| value.split([',', ' '])).filter(|text| !text.is_empty()) {
        let invalid = |expected: &str| OptionError(format!("--guest-limit {text}: {expected}"));
        let bytes = |size| parse_memory(size).map_err(|_| invalid("expected a size such as 500M or 4G"));
        match text.split_once('=') {
            Some(("memory", size)) => {
                limits.memory = bytes(size)?;
                limits.default_memory = limits.memory;
            }
            Some(("disk", size)) => limits.disk = bytes(size)?,
            Some(("processes", count)) => {
                let count = count.parse().ok().filter(|count| *count > 0);
                limits.processes = count.ok_or_else(|| invalid("expected a whole number, 1 or more"))?;
            }
            _ => return Err(invalid("expected memory=SIZE, disk=SIZE or processes=COUNT")),
        }
    }
    Ok(limits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tightened_limits_hold_without_grants() {
        use mutirao_process::sandbox::SandboxPolicy;
        let read = |text: &str| limits(&[text.to_owned()], 16 << 30, 4).unwrap();
        let kept = |text| {
            SandboxPolicy { limits: read(text), default_limits: read(""), ..SandboxPolicy::default() }
                .without_grants()
                .limits
        };
        assert_eq!(kept("memory=8G,disk=50G,processes=999"), SandboxLimits { memory: 8 << 30, ..read("") });
        assert_eq!(kept("memory=1G,disk=1G,processes=9"), read("memory=1G,disk=1G,processes=9"));
    }

    #[test]
    fn slots_share_half_of_the_memory_unless_a_limit_is_given() {
        let read = |text: &str| limits(&[text.to_owned()], 16 << 30, 4).map_err(|error| error.0);
        assert_eq!(read(""), Ok(SandboxLimits { default_memory: 2 << 30, ..SandboxLimits::default() }));
        let given = SandboxLimits { memory: 1 << 30, default_memory: 1 << 30, disk: 5 << 20, processes: 9 };
        assert_eq!(read("memory=1G,disk=5M processes=9"), Ok(given));
        for invalid in ["memory", "disk=much", "processes=0", "cpu=1"] {
            assert!(read(invalid).unwrap_err().starts_with(&format!("--guest-limit {invalid}: expected")));
        }
    }
}
