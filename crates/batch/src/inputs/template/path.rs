//! Substitutes an input's values into a path template. No shell is involved, so nothing is quoted.

use super::{InputKind, Placeholder, part_of, placeholder, selected};

/// A path or a pattern with the placeholders of a command.
#[derive(Clone, Debug)]
pub struct PathTemplate {
    /// Each placeholder with the text before it.
    substitutions: Vec<(Vec<u8>, Placeholder)>,
    end: Vec<u8>,
}

impl PathTemplate {
    /// Parses a path with placeholders. A backslash before a placeholder keeps its braces literal.
    pub(in crate::inputs) fn new(text: &[u8], origin: InputKind, names: &[String]) -> PathTemplate {
        let mut template = PathTemplate { substitutions: Vec::new(), end: Vec::new() };
        let mut rest = text;
        while let [first, tail @ ..] = rest {
            let end = if *first == b'{' { tail.iter().position(|byte| b"{}".contains(byte)) } else { None };
            let name = end.filter(|end| tail[*end] == b'}').map(|end| &tail[..end]);
            let found =
                name.and_then(|name| Some((placeholder(str::from_utf8(name).ok()?, origin, names)?, name.len())));
            // On Windows, a backslash separates directories.
            let is_escaped = cfg!(unix) && found.is_some() && template.end.pop_if(|last| *last == b'\\').is_some();
            match found.filter(|_| !is_escaped) {
                Some((placeholder, length)) => {
                    template.substitutions.push((std::mem::take(&mut template.end), placeholder));
                    rest = &tail[length + 1..];
                }
                None => {
                    template.end.push(*first);
                    rest = tail;
                }
            }
        }
        template
    }

    /// Whether the path has no placeholders, and so is the same for all inputs.
    pub fn is_fixed(&self) -> bool {
        self.substitutions.is_empty()
    }

    /// Expands the template for the input with this number. Returns one path per value if a placeholder, such as `{}`,
    /// stands for all values, and otherwise a single path. Returns no path if a placeholder's value is missing. `add`
    /// appends each substituted value to the path.
    pub fn fill(&self, number: u64, values: &[Vec<u8>], add: fn(&mut Vec<u8>, &[u8])) -> Vec<Vec<u8>> {
        let has_all = self.substitutions.iter().any(|(_, it)| matches!(it, Placeholder::Part(_, None)));
        let fill = |each: usize| {
            let mut path = Vec::new();
            for (before, placeholder) in &self.substitutions {
                path.extend(before);
                match *placeholder {
                    Placeholder::Number => path.extend(number.to_string().bytes()),
                    Placeholder::Part(part, index) => {
                        let at = if index.is_some() { selected(index, values.len()).next()? } else { each };
                        add(&mut path, part_of(&values[at], part));
                    }
                }
            }
            Some([path, self.end.clone()].concat())
        };
        (0..if has_all { values.len() } else { 1 }).filter_map(fill).collect()
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn values_go_into_a_path_as_they_are() {
        let fill = |text: &str| {
            let template = PathTemplate::new(text.as_bytes(), InputKind::Table, &["file".into(), "seed".into()]);
            let paths = template.fill(7, &["in/a b'.jpg".into(), "3".into()], |path, value| path.extend(value));
            Vec::from_iter(paths.into_iter().map(|path| String::from_utf8(path).unwrap())).join("|")
        };
        assert_eq!(fill("out/{file/.}-{2}-{#}.png"), "out/a b'-3-7.png");
        assert_eq!(fill("{.}.png"), "in/a b'.png|3.png");
        assert_eq!(fill(r"\{}/{other}/{a,b}{"), "{}/{other}/{a,b}{");
    }
}
