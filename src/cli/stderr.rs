//! Non-panicking replacements for `eprint!` and `eprintln!`. The standard macros panic on a closed pipe, as with
//! `2>&1 | head`, but a command must still save its files and return its exit code.
//!
//! Messages quote names and text that jobs have returned, so these macros also make them safe for a terminal.

macro_rules! eprint {
    ($($text:tt)*) => {{
        let text = mutirao_wire::text::printable_with_tabs(&format!($($text)*));
        let _: std::io::Result<()> = std::io::Write::write_all(&mut std::io::stderr(), text.as_bytes());
    }};
}

macro_rules! eprintln {
    ($($text:tt)*) => {
        eprint!("{}\n", format_args!($($text)*))
    };
}

/// Whether standard error is a terminal. Unit tests always get the piped format, wherever they run.
pub(super) fn is_terminal() -> bool {
    !cfg!(test) && std::io::IsTerminal::is_terminal(&std::io::stderr())
}
