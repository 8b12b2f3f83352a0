//! Converts between job numbers and job ids, which have the form `<master>-<boot>-<count>`.

use std::collections::BTreeMap;

use mutirao_state_machine::JobNumber;
use mutirao_wire::{JobId, ServerId};

/// Formats and parses one master's job ids.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct JobIds {
    /// The `<master>` part of every id.
    prefix: Box<str>,
    boot: u32,
    /// The `<master>-<boot>-` prefix of the ids issued since the last restart.
    boot_prefix: Box<str>,
    /// A cache of the most recently used id, which is usually needed again soon.
    cached: Option<(JobNumber, JobId)>,
    /// The number and the id of the job that was started last.
    last_started: (u64, String),
    /// The ids of replicas, which they keep from their primary.
    aliases: BTreeMap<JobNumber, JobId>,
    by_alias: BTreeMap<JobId, JobNumber>,
}

impl JobIds {
    /// `boot` is the master's boot count.
    pub fn new(master: &ServerId, boot: u32) -> JobIds {
        // Server ids may contain spaces, but job ids may not.
        let prefix: String = master.short().chars().map(|c| if c.is_ascii_graphic() { c } else { '_' }).collect();
        JobIds {
            boot_prefix: format!("{prefix}-{boot}-").into(),
            prefix: prefix.into(),
            boot,
            cached: None,
            last_started: Default::default(),
            aliases: BTreeMap::new(),
            by_alias: BTreeMap::new(),
        }
    }

    /// Makes a job use the id that another master assigned to it.
    pub(super) fn alias(&mut self, number: JobNumber, id: JobId) {
        self.by_alias.insert(id.clone(), number);
        self.aliases.insert(number, id);
    }

    pub(super) fn remove_alias(&mut self, number: JobNumber) {
        if let Some(id) = self.aliases.remove(&number).filter(|id| self.by_alias.get(id) == Some(&number)) {
            self.by_alias.remove(&id);
        }
    }

    pub(super) fn boot(&self) -> u32 {
        self.boot
    }

    /// Caches the id of this job.
    pub(super) fn cache(&mut self, number: JobNumber, id: JobId) {
        self.cached = Some((number, id));
    }

    /// The id of the job with this number.
    pub fn id(&self, number: JobNumber) -> JobId {
        if let Some(id) = self.aliases.get(&number) {
            return id.clone();
        }
        if let Some((_, id)) = self.cached.as_ref().filter(|(last, _)| *last == number) {
            return id.clone();
        }
        let id = if number.boot() == self.boot {
            format_id(&self.boot_prefix, number.count())
        } else {
            JobId::new(format!("{}-{}-{}", self.prefix, number.boot(), number.count()))
        };
        id.expect("eight graphic characters and two numbers are an id")
    }

    /// Returns the id of a job that is starting. Jobs usually start in order, so the fast path only increments the last
    /// digit of the previous id.
    pub(super) fn id_for_start(&mut self, number: JobNumber) -> JobId {
        if let Some(id) = self.aliases.get(&number) {
            return id.clone();
        }
        let follows = std::mem::replace(&mut self.last_started.0, number.0).checked_add(1) == Some(number.0);
        match self.last_started.1.pop() {
            Some(digit @ '0'..='8') if follows && number.count() > 0 => {
                self.last_started.1.push(char::from(digit as u8 + 1))
            }
            _ => self.id(number).as_str().clone_into(&mut self.last_started.1),
        }
        JobId::new(&self.last_started.1).expect("another digit keeps an id valid")
    }

    /// Converts an id to a job number, even if the job no longer exists. `None` if the id does not belong to this
    /// master.
    pub(super) fn number_of(&self, id: &JobId) -> Option<JobNumber> {
        self.by_alias.get(id).copied().or_else(|| self.parse(id))
    }

    /// Parses an id issued by this master into its original job number, ignoring aliases.
    pub(super) fn parse(&self, id: &JobId) -> Option<JobNumber> {
        if let Some(count) = id.as_str().strip_prefix(&*self.boot_prefix) {
            return JobNumber::new(self.boot, parse_decimal(count)?);
        }
        let rest = id.as_str().strip_prefix(&*self.prefix)?.strip_prefix('-')?;
        let (boot, count) = rest.split_once('-')?;
        JobNumber::new(u32::try_from(parse_decimal(boot)?).ok()?, parse_decimal(count)?)
    }
}

/// Appends `count` to `prefix`. This runs for every job, and `format!` would be several times slower.
fn format_id(prefix: &str, count: u64) -> Option<JobId> {
    const MAX_LEN: usize = 64;
    let mut text = [0; MAX_LEN];
    let mut at = MAX_LEN;
    let mut rest = count;
    loop {
        at -= 1;
        text[at] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    let begin = at.checked_sub(prefix.len())?;
    text[begin..at].copy_from_slice(prefix.as_bytes());
    JobId::new(std::str::from_utf8(&text[begin..]).ok()?)
}

/// Parses a number that has no sign and no leading zeros, so that each job has only one id.
fn parse_decimal(text: &str) -> Option<u64> {
    // Nineteen digits cannot overflow, and no count has more.
    if !(1..=19).contains(&text.len()) || (text.len() > 1 && text.starts_with('0')) {
        return None;
    }
    text.bytes().try_fold(0, |number, byte| byte.is_ascii_digit().then(|| number * 10 + u64::from(byte - b'0')))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn an_id_has_three_parts_and_parses_back_to_its_number(
            master in "[ -~ç]{1,12}",
            boot in 0..1u32 << 24,
            other in 0..1u32 << 24,
            count in 0..1u64 << 40,
            few in any::<bool>(),
        ) {
            let master = ServerId::new(master).unwrap();
            let mut ids = JobIds::new(&master, boot);
            for boot in [boot, other] {
                let number = JobNumber::new(boot, if few { count % 10 } else { count }).unwrap();
                let id = ids.id(number);
                let tail = format!("-{boot}-{}", number.count());
                let head = id.as_str().strip_suffix(&tail).unwrap();
                prop_assert_eq!(head.chars().count(), master.as_str().chars().count().min(8));
                prop_assert_eq!(ids.number_of(&id), Some(number));
                ids.cache(number, id.clone());
                prop_assert_eq!(ids.id(number), id.clone());
                for wrong in [format!("{head}-{boot}-0{count}"), format!("{head}-0{boot}-1"), format!("{head}-{boot}-")] {
                    let wrong = JobId::new(wrong).unwrap();
                    prop_assert_eq!(ids.number_of(&wrong), None, "{:?}", wrong);
                }
            }
        }
    }

    #[test]
    fn jobs_start_with_their_own_ids_in_any_order() {
        let mut ids = JobIds::new(&ServerId::new("m").unwrap(), 2);
        let in_order = (1..120).map(|count| (2, count));
        for (boot, count) in in_order.chain([(2, 5), (2, 5), (2, 7), (1, 8), (1, 9), (2, 10)]) {
            let number = JobNumber::new(boot, count).unwrap();
            assert_eq!(ids.id_for_start(number).as_str(), format!("m-{boot}-{count}"));
        }
    }
}
