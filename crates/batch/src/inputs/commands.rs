//! Handles inputs that are themselves shell commands, when `mutirao each` is given no command or only `{}`.

use mutirao_wire::shell::{Shell, quoted};

use super::CommandText;

pub(super) struct CommandInputs {
    /// Whether an input may also be the path of a program, even one with spaces or other special characters.
    takes_paths: bool,
}

impl CommandInputs {
    /// Returns `None` unless the inputs are themselves the commands: the command line is empty, or is just `{}` in a
    /// shell other than `cmd.exe`.
    pub(super) fn new(CommandText { line, shell }: CommandText<'_>) -> Option<CommandInputs> {
        let takes_paths = line.trim() == "{}" && shell != Shell::Cmd;
        (takes_paths || line.is_empty()).then_some(CommandInputs { takes_paths })
    }

    pub(super) fn line(&self, input: &[u8]) -> Result<String, String> {
        let word = quoted(input);
        if self.takes_paths && input.contains(&b'/') && word.as_bytes() != input {
            // Only the worker can tell whether the path exists, so emit a line that runs the input as a program if it
            // does, and as shell code otherwise.
            return Ok(format!(r#"_in0={word}; if [ -e "$_in0" ]; then "$_in0"; else eval "$_in0"; fi"#));
        }
        String::from_utf8(input.to_vec()).map_err(|_| "the command is not UTF-8".to_owned())
    }
}
