//! Parses BTF (the kernel's Documentation/bpf/btf.rst) and converts values between two layouts.

/// Maximum nesting of structs; ours have three levels.
const MAX_DEPTH: usize = 16;

/// The layout of a type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    /// A number of so many bytes.
    Plain(usize),
    /// Members, by name.
    Struct(Vec<Member>, usize),
    /// Element type and length.
    Array(Box<Self>, usize),
}

/// A member of a struct.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Member {
    name: String,
    at: usize,
    shape: Shape,
}

impl Shape {
    fn size(&self) -> usize {
        match self {
            Self::Plain(size) | Self::Struct(_, size) => *size,
            Self::Array(element, count) => element.size() * count,
        }
    }
}

/// Converts a value into a zeroed buffer of another layout. Members are matched by name, integers are
/// truncated or extended. A member whose kind changed stays zero.
pub(super) fn convert(from: &Shape, old: &[u8], to: &Shape, new: &mut [u8]) {
    match (from, to) {
        (Shape::Plain(was), Shape::Plain(is)) => {
            let size = (*was).min(*is).min(old.len()).min(new.len());
            new[..size].copy_from_slice(&old[..size]);
        }
        (Shape::Struct(before, _), Shape::Struct(members, _)) => {
            for member in members {
                let same = before.iter().find(|before| before.name == member.name);
                let place = same.and_then(|same| Some((same, old.get(same.at..)?, new.get_mut(member.at..)?)));
                if let Some((same, old, new)) = place {
                    convert(&same.shape, old, &member.shape, new);
                }
            }
        }
        (Shape::Array(was, before), Shape::Array(is, count)) => {
            let (old_size, new_size) = (was.size().max(1), is.size().max(1));
            let pairs = old.chunks(old_size).zip(new.chunks_mut(new_size)).take((*before).min(*count));
            pairs.for_each(|(old, new)| convert(was, old, is, new));
        }
        (Shape::Plain(_) | Shape::Struct(..) | Shape::Array(..), _) => {}
    }
}

/// The types of one object, by number.
pub(super) struct Types<'a> {
    strings: &'a [u8],
    /// Each begins with three words: name, kind and count, size or type.
    types: Vec<&'a [u8]>,
}

impl<'a> Types<'a> {
    /// None, if this is no BTF of a kind that is known.
    pub(super) fn parse(data: &'a [u8]) -> Option<Self> {
        const MAGIC: u32 = 0xeb9f;
        if word(data, 0)? & 0xffff != MAGIC {
            return None;
        }
        let body = data.get(word(data, 4)? as usize..)?;
        let section = |at| body.get(word(data, at)? as usize..)?.get(..word(data, at + 4)? as usize);
        let (mut rest, strings) = (section(8)?, section(16)?);
        let mut types = Vec::new();
        while !rest.is_empty() {
            let info = word(rest, 4)?;
            let size = 12 + detail(info >> 24 & 0x1f, info as usize & 0xffff)?;
            types.push(rest.get(..size)?);
            rest = &rest[size..];
        }
        Some(Self { strings, types })
    }

    /// The shape of a type; none, if it is no plain data.
    pub(super) fn shape(&self, number: u32) -> Option<Shape> {
        self.shape_within(number, MAX_DEPTH)
    }

    fn shape_within(&self, number: u32, levels: usize) -> Option<Shape> {
        let levels = levels.checked_sub(1)?;
        // Number 0 is void.
        let this = self.types.get((number as usize).checked_sub(1)?)?;
        let (info, size) = (word(this, 4)?, word(this, 8)?);
        match info >> 24 & 0x1f {
            kind::INT | kind::ENUM | kind::FLOAT | kind::ENUM64 => Some(Shape::Plain(size as usize)),
            kind::ARRAY => {
                let element = self.shape_within(word(this, 12)?, levels)?;
                Some(Shape::Array(Box::new(element), word(this, 20)? as usize))
            }
            kind::STRUCT => {
                let members = this[12..].chunks_exact(12).map(|member| {
                    let shape = self.shape_within(word(member, 4)?, levels)?;
                    // Where there are bit fields, the highest byte is the number of bits: shared types have none.
                    let at = word(member, 8)? as usize & 0xff_ffff;
                    Some(Member { name: self.name(word(member, 0)?)?, at: at / 8, shape })
                });
                Some(Shape::Struct(members.collect::<Option<_>>()?, size as usize))
            }
            kind::TYPEDEF | kind::VOLATILE | kind::CONST | kind::RESTRICT | kind::TYPE_TAG => {
                self.shape_within(size, levels)
            }
            _ => None,
        }
    }

    fn name(&self, at: u32) -> Option<String> {
        let name = self.strings.get(at as usize..)?.split(|byte| *byte == 0).next()?;
        String::from_utf8(name.to_vec()).ok()
    }
}

/// Kinds of types, by their numbers in BTF.
mod kind {
    pub(super) const INT: u32 = 1;
    pub(super) const PTR: u32 = 2;
    pub(super) const ARRAY: u32 = 3;
    pub(super) const STRUCT: u32 = 4;
    pub(super) const UNION: u32 = 5;
    pub(super) const ENUM: u32 = 6;
    pub(super) const FWD: u32 = 7;
    pub(super) const TYPEDEF: u32 = 8;
    pub(super) const VOLATILE: u32 = 9;
    pub(super) const CONST: u32 = 10;
    pub(super) const RESTRICT: u32 = 11;
    pub(super) const FUNC: u32 = 12;
    pub(super) const FUNC_PROTO: u32 = 13;
    pub(super) const VAR: u32 = 14;
    pub(super) const DATASEC: u32 = 15;
    pub(super) const FLOAT: u32 = 16;
    pub(super) const DECL_TAG: u32 = 17;
    pub(super) const TYPE_TAG: u32 = 18;
    pub(super) const ENUM64: u32 = 19;
}

/// Bytes after the first three words of a type.
fn detail(kind: u32, count: usize) -> Option<usize> {
    Some(match kind {
        kind::INT | kind::VAR | kind::DECL_TAG => 4,
        kind::ARRAY => 12,
        kind::STRUCT | kind::UNION | kind::DATASEC | kind::ENUM64 => 12 * count,
        kind::ENUM | kind::FUNC_PROTO => 8 * count,
        kind::PTR
        | kind::FWD
        | kind::TYPEDEF
        | kind::VOLATILE
        | kind::CONST
        | kind::RESTRICT
        | kind::FUNC
        | kind::FLOAT
        | kind::TYPE_TAG => 0,
        _ => return None,
    })
}

fn word(data: &[u8], at: usize) -> Option<u32> {
    data.get(at..)?.first_chunk().map(|bytes| u32::from_ne_bytes(*bytes))
}

#[cfg(test)]
mod tests;
