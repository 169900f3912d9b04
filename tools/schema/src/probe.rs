//! A deserializer that reports what a type asks for at one position.
//!
//! A position is a *path*: the index of a field, variant or element at each level. The probe leads
//! the type's `Deserialize` along the path, and ends it with an error that carries the [`Shape`]
//! found there. The elements of a tuple that precede the path get small sample values.

use std::{any::type_name, fmt, iter};

use serde::de::{
    self, DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, IntoDeserializer, VariantAccess,
    Visitor,
    value::{MapDeserializer, SeqDeserializer, StrDeserializer},
};

/// The way in which a value consists of parts.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Layout {
    Leaf(&'static str),
    /// An option, list or map, with the number of its type parameters.
    Container(&'static str, usize),
    Tuple(usize),
    Fields(&'static [&'static str]),
    Variants(&'static [&'static str]),
}

impl Layout {
    pub(crate) fn part_count(self) -> usize {
        match self {
            Self::Leaf(_) => 0,
            Self::Container(_, count) | Self::Tuple(count) => count,
            Self::Fields(names) | Self::Variants(names) => names.len(),
        }
    }
}

/// The value at one position, without its parts.
#[derive(Debug)]
pub(crate) struct Shape {
    /// The path of a struct or enum.
    pub(crate) type_name: Option<&'static str>,
    pub(crate) layout: Layout,
}

/// Returns the shape at `path` within `T`, or `None` if a sample on the way is rejected.
pub(crate) fn shape_at<T: DeserializeOwned>(path: &[usize]) -> Option<Shape> {
    match T::deserialize(Probe(Some(path))) {
        Err(Stop::Found(shape)) => Some(shape),
        Err(Stop::Rejected) | Ok(_) => None,
    }
}

#[derive(Debug)]
enum Stop {
    Found(Shape),
    Rejected,
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl std::error::Error for Stop {}

impl de::Error for Stop {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self::Rejected
    }
}

/// Holds the rest of the path, or `None` to produce a sample.
#[derive(Clone, Copy)]
struct Probe<'p>(Option<&'p [usize]>);

impl Probe<'_> {
    /// Stops at the end of the path. Otherwise returns the part to which it leads, if any.
    fn enter(self, type_name: Option<&'static str>, layout: Layout) -> Result<Option<usize>, Stop> {
        match self.0 {
            Some([]) => Err(Stop::Found(Shape { type_name, layout })),
            Some([index, ..]) => Ok(Some(*index)),
            None => Ok(None),
        }
    }

    fn part(self, index: usize) -> Self {
        match self.0 {
            Some([first, rest @ ..]) if *first == index => Self(Some(rest)),
            _ => Self(None),
        }
    }

    fn elements<'de, V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Stop> {
        visitor.visit_seq(SeqDeserializer::<_, Stop>::new((0..count).map(move |index| self.part(index))))
    }

    fn fields<'de, V: Visitor<'de>>(
        self,
        type_name: Option<&'static str>,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        let Some(index) = self.enter(type_name, Layout::Fields(names))? else {
            return self.elements(names.len(), visitor);
        };
        visitor.visit_map(MapDeserializer::<_, Stop>::new(iter::once((names[index], self.part(index)))))
    }
}

/// Defines the methods for values without parts, each with its name and its sample.
macro_rules! leaves {
    ($($method:ident $name:literal $visit:ident($($sample:expr)?),)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
            self.enter(None, Layout::Leaf($name))?;
            visitor.$visit($($sample)?)
        }
    )*};
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Stop;

    leaves! {
        deserialize_any "any" visit_unit(),
        deserialize_ignored_any "any" visit_unit(),
        deserialize_unit "()" visit_unit(),
        deserialize_bool "bool" visit_bool(false),
        deserialize_u8 "u8" visit_u8(1),
        deserialize_u16 "u16" visit_u16(1),
        deserialize_u32 "u32" visit_u32(1),
        deserialize_u64 "u64" visit_u64(1),
        deserialize_u128 "u128" visit_u128(1),
        deserialize_i8 "i8" visit_i8(1),
        deserialize_i16 "i16" visit_i16(1),
        deserialize_i32 "i32" visit_i32(1),
        deserialize_i64 "i64" visit_i64(1),
        deserialize_i128 "i128" visit_i128(1),
        deserialize_f32 "f32" visit_f32(1.0),
        deserialize_f64 "f64" visit_f64(1.0),
        deserialize_char "char" visit_char('a'),
        deserialize_str "string" visit_str("a"),
        deserialize_string "string" visit_str("a"),
        deserialize_identifier "string" visit_str("a"),
        deserialize_bytes "bytes" visit_bytes(b""),
        deserialize_byte_buf "bytes" visit_bytes(b""),
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Stop> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        match self.enter(None, Layout::Container("Option", 1))? {
            Some(index) => visitor.visit_some(self.part(index)),
            None => visitor.visit_none(),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        let is_entered = self.enter(None, Layout::Container("List", 1))?.is_some();
        self.elements(usize::from(is_entered), visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        let entry = self.enter(None, Layout::Container("Map", 2))?.map(|_| (self.part(0), self.part(1)));
        visitor.visit_map(MapDeserializer::<_, Stop>::new(entry.into_iter()))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Stop> {
        self.enter(None, Layout::Tuple(count))?;
        self.elements(count, visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        count: usize,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.deserialize_tuple(count, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.fields(Some(type_name::<V::Value>()), names, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        // The tag of an adjacently tagged enum has a generated type, whose name may change.
        let name = Some(type_name::<V::Value>()).filter(|name| !name.contains("::__"));
        let index = self.enter(name, Layout::Variants(names))?.unwrap_or(0);
        let name = *names.get(index).ok_or(Stop::Rejected)?;
        visitor.visit_enum(Variant { name, content: self.part(index) })
    }
}

impl IntoDeserializer<'_, Stop> for Probe<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

struct Variant<'p> {
    name: &'static str,
    content: Probe<'p>,
}

impl<'de, 'p> EnumAccess<'de> for Variant<'p> {
    type Error = Stop;
    type Variant = Probe<'p>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Probe<'p>), Stop> {
        Ok((seed.deserialize(StrDeserializer::<Stop>::new(self.name))?, self.content))
    }
}

impl<'de> VariantAccess<'de> for Probe<'_> {
    type Error = Stop;

    fn unit_variant(self) -> Result<(), Stop> {
        self.enter(None, Layout::Leaf("()")).map(drop)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Stop> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, count: usize, visitor: V) -> Result<V::Value, Stop> {
        self.deserialize_tuple(count, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.fields(None, names, visitor)
    }
}
