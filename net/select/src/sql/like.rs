//! The LIKE operator.
//!
//! A mismatch resumes only at the most recent `%`, so matching takes time in proportion to the
//! product of the two lengths at worst.

use stria_s3::ErrorCode;

use crate::error::Result;

#[derive(Debug, PartialEq, Eq)]
enum Element {
    Literal(String),
    /// `_`
    AnyCharacter,
    /// `%`
    AnySequence,
}

#[derive(Debug)]
pub(crate) struct LikePattern(Vec<Element>);

impl LikePattern {
    pub(super) fn new(pattern: &str, escape: Option<&str>) -> Result<Self> {
        let escape = escape.map(str::parse::<char>).transpose().map_err(|_| ErrorCode::LikeInvalidInputs)?;
        let (mut elements, mut characters) = (Vec::new(), pattern.chars());
        while let Some(character) = characters.next() {
            let literal = match character {
                _ if Some(character) == escape => {
                    let escaped = characters.next().filter(|next| ['%', '_', character].contains(next));
                    escaped.ok_or(ErrorCode::LikeInvalidInputs)?
                }
                '%' | '_' => {
                    elements.push(if character == '%' {
                        Element::AnySequence
                    } else {
                        Element::AnyCharacter
                    });
                    continue;
                }
                literal => literal,
            };
            match elements.last_mut() {
                Some(Element::Literal(text)) => text.push(literal),
                _ => elements.push(Element::Literal(literal.into())),
            }
        }
        Ok(Self(elements))
    }

    pub(super) fn matches(&self, mut text: &str) -> bool {
        let (mut index, mut resume) = (0, None);
        loop {
            let rest = match self.0.get(index) {
                None if text.is_empty() => return true,
                None => None,
                Some(Element::Literal(literal)) => text.strip_prefix(literal.as_str()),
                Some(Element::AnyCharacter) => text.strip_prefix(|_| true),
                Some(Element::AnySequence) => {
                    match self.0.get(index + 1) {
                        None => return true,
                        Some(Element::Literal(literal)) => match text.find(literal.as_str()) {
                            Some(at) => text = &text[at..],
                            None => return false,
                        },
                        Some(_) => {}
                    }
                    resume = text.strip_prefix(|_| true).map(|shorter| (index, shorter));
                    Some(text)
                }
            };
            (index, text) = match (rest, resume) {
                (Some(rest), _) => (index + 1, rest),
                (None, Some(resume)) => resume,
                (None, None) => return false,
            };
        }
    }
}
