//! The options for a job's resource requirements. They are validated together during argument parsing.

use clap::error::ErrorKind;
use clap::{ArgMatches, Args, Command, Error, FromArgMatches};
use mutirao_batch::fields::parse_memory;
use mutirao_wire::{MAX_SLOTS, Needs};

#[derive(Args, Debug)]
struct NeedsArgs {
    /// Slots to reserve per job, on one worker; passed to the job as JOB_SLOTS [default: 1]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_SLOTS)))]
    slots: Option<u32>,

    /// Memory to reserve per job, such as 512M or 8G; a command that uses more is stopped
    #[arg(long, value_name = "SIZE", value_parser = parse_memory)]
    memory: Option<u64>,

    /// Memory to reserve on a GPU, such as 10G; such jobs can share a GPU, while --needs gpu takes a whole one. It is
    /// not enforced
    #[arg(long, value_name = "SIZE", value_parser = parse_memory)]
    gpu_memory: Option<u64>,

    /// Require a worker started with --has NAME; reserves one unit of a counted resource, or COUNT; can be repeated
    #[arg(long, value_name = "NAME[=COUNT]", value_delimiter = ',')]
    needs: Vec<String>,
}

/// The resource requirements given by `--slots`, `--memory`, `--gpu-memory` and `--needs`.
#[derive(Debug)]
pub(super) struct ParsedNeeds(pub(super) Needs);

impl FromArgMatches for ParsedNeeds {
    fn from_arg_matches(matches: &ArgMatches) -> Result<ParsedNeeds, Error> {
        let NeedsArgs { slots, memory, gpu_memory, needs } = NeedsArgs::from_arg_matches(matches)?;
        let needs = Needs::default().with_named(needs);
        let mut needs = needs.map_err(|why| Error::raw(ErrorKind::ValueValidation, format!("--needs: {why}")))?;
        if let Some(slots) = slots {
            needs = needs.with_slots(slots);
        }
        if let Some(memory) = memory {
            needs = needs.with_memory(memory);
        }
        if let Some(bytes) = gpu_memory {
            needs = needs.with_gpu_memory(bytes);
        }
        Ok(ParsedNeeds(needs))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        ParsedNeeds::from_arg_matches(matches).map(|needs| *self = needs)
    }
}

impl Args for ParsedNeeds {
    fn augment_args(command: Command) -> Command {
        NeedsArgs::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        NeedsArgs::augment_args_for_update(command)
    }
}
