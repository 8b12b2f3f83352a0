//! Puts the values of an input into a path. No shell reads it, so nothing is quoted.

use super::{Origin, Placeholder, part_of, placeholder, selected};

/// A path or a pattern with the placeholders of a command.
#[derive(Clone, Debug)]
pub struct PathTemplate {
    /// Each placeholder with the text before it.
    gaps: Vec<(Vec<u8>, Placeholder)>,
    end: Vec<u8>,
}

impl PathTemplate {
    /// A backslash before a placeholder keeps its braces.
    pub(in crate::inputs) fn new(text: &[u8], origin: Origin, names: &[String]) -> PathTemplate {
        let mut template = PathTemplate { gaps: Vec::new(), end: Vec::new() };
        let mut rest = text;
        while let [first, behind @ ..] = rest {
            let end = if *first == b'{' { behind.iter().position(|byte| b"{}".contains(byte)) } else { None };
            let name = end.filter(|end| behind[*end] == b'}').map(|end| &behind[..end]);
            let found =
                name.and_then(|name| Some((placeholder(str::from_utf8(name).ok()?, origin, names)?, name.len())));
            // On Windows, a backslash separates directories.
            let is_escaped = cfg!(unix) && found.is_some() && template.end.pop_if(|last| *last == b'\\').is_some();
            match found.filter(|_| !is_escaped) {
                Some((placeholder, length)) => {
                    template.gaps.push((std::mem::take(&mut template.end), placeholder));
                    rest = &behind[length + 1..];
                }
                None => {
                    template.end.push(*first);
                    rest = behind;
                }
            }
        }
        template
    }

    /// Whether it is the same for all inputs.
    pub fn is_fixed(&self) -> bool {
        self.gaps.is_empty()
    }

    /// The paths for the input with this number. There is one for each value if a placeholder stands for all values, and
    /// otherwise one, or none if the input lacks a value. `add` appends the part of a value.
    pub fn fill(&self, number: u64, values: &[Vec<u8>], add: fn(&mut Vec<u8>, &[u8])) -> Vec<Vec<u8>> {
        let has_all = self.gaps.iter().any(|(_, it)| matches!(it, Placeholder::Part(_, None)));
        let fill = |each: usize| {
            let mut path = Vec::new();
            for (before, placeholder) in &self.gaps {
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
            let template = PathTemplate::new(text.as_bytes(), Origin::Table, &["file".into(), "seed".into()]);
            let paths = template.fill(7, &["in/a b'.jpg".into(), "3".into()], |path, value| path.extend(value));
            Vec::from_iter(paths.into_iter().map(|path| String::from_utf8(path).unwrap())).join("|")
        };
        assert_eq!(fill("out/{file/.}-{2}-{#}.png"), "out/a b'-3-7.png");
        assert_eq!(fill("{.}.png"), "in/a b'.png|3.png");
        assert_eq!(fill(r"\{}/{other}/{a,b}{"), "{}/{other}/{a,b}{");
    }
}
