use aya_obj::Object;
use mesh_common::flow::{Flow, FlowSet, WAYS};

use super::{Shape, Types, convert, kind};
use crate::loader::OBJECT;

/// A type to be described: a number, an array, or a struct of (name, bytes from its start, type).
enum Type {
    Number(u32),
    Array(Box<Type>, u32),
    Struct(u32, Vec<(&'static str, u32, Type)>),
}

/// BTF in the making: the words of its types, how many there are, and its strings.
#[derive(Default)]
struct Writer {
    types: Vec<u32>,
    count: u32,
    strings: Vec<u8>,
}

impl Writer {
    /// Adds a type; its number.
    fn add(&mut self, described: &Type) -> u32 {
        let words = match described {
            Type::Number(size) => vec![0, kind::INT << 24, *size, *size * 8],
            Type::Array(element, count) => {
                let element = self.add(element);
                vec![0, kind::ARRAY << 24, 0, element, element, *count]
            }
            Type::Struct(size, members) => {
                let mut words = vec![0, kind::STRUCT << 24 | members.len() as u32, *size];
                for (name, at, member) in members {
                    let number = self.add(member);
                    words.extend([self.strings.len() as u32, number, at * 8]);
                    self.strings.extend(name.bytes().chain([0]));
                }
                words
            }
        };
        self.types.extend(words);
        self.count += 1;
        self.count
    }

    fn finish(self) -> Vec<u8> {
        let (types, strings) = (self.types.len() as u32 * 4, self.strings.len() as u32);
        let header = [0x1_eb9f, 24, 0, types, types, strings];
        let words = header.into_iter().chain(self.types).flat_map(u32::to_ne_bytes);
        words.chain(self.strings).collect()
    }
}

/// The shape of a type, by way of what the kernel would say of it.
fn shape(described: &Type) -> Shape {
    let mut writer = Writer::default();
    let number = writer.add(described);
    Types::parse(&writer.finish()).unwrap().shape(number).unwrap()
}

#[test]
fn members_are_found_by_name_wherever_they_lie() {
    use Type::{Array, Number, Struct};
    let pair = || Struct(4, vec![("low", 0, Number(2)), ("high", 2, Number(2))]);
    let turned = || Struct(8, vec![("high", 0, Number(4)), ("low", 4, Number(2)), ("more", 6, Number(2))]);
    let old = Struct(12, vec![("gone", 0, Number(4)), ("pairs", 4, Array(Box::new(pair()), 2))]);
    let new = Struct(28, vec![("pairs", 0, Array(Box::new(turned()), 3)), ("fresh", 24, Number(4))]);
    let value = [9, 9, 9, 9, 1, 0, 2, 0, 3, 0, 4, 0];
    let mut converted = [0; 28];
    convert(&shape(&old), &value, &shape(&new), &mut converted);
    assert_eq!(converted[..16], [2, 0, 0, 0, 1, 0, 0, 0, 4, 0, 0, 0, 3, 0, 0, 0]);
    assert_eq!(converted[16..], [0; 12]);
}

#[test]
fn what_has_become_something_else_is_zero() {
    let (number, list) = (Type::Number(4), Type::Array(Box::new(Type::Number(1)), 4));
    let mut converted = [0; 4];
    convert(&shape(&number), &[1, 2, 3, 4], &shape(&list), &mut converted);
    assert_eq!(converted, [0; 4]);
    // An array that was longer, and a value that is cut off.
    convert(&shape(&list), &[1, 2], &shape(&list), &mut converted);
    assert_eq!(converted, [1, 2, 0, 0]);
}

#[test]
fn the_flows_of_the_embedded_programs_are_described() {
    let object = Object::parse(OBJECT).unwrap();
    let btf = object.btf.unwrap().to_bytes();
    let types = Types::parse(&btf).unwrap();
    let set = (1..=types.types.len() as u32).filter_map(|number| types.shape(number)).find(
        |shape| matches!(shape, Shape::Struct(members, _) if members.iter().any(|member| member.name == "flows")),
    );
    let set = set.unwrap();
    assert_eq!(set.size(), size_of::<FlowSet>());
    let Shape::Struct(members, _) = &set else { unreachable!() };
    let flows = members.iter().find(|member| member.name == "flows").unwrap();
    let Shape::Array(flow, count) = &flows.shape else { panic!("{flows:?}") };
    assert_eq!((flow.size(), *count), (size_of::<Flow>(), WAYS));
    // To itself, a value is what it was.
    let value: Vec<u8> = (0..size_of::<FlowSet>()).map(|at| at as u8).collect();
    let mut converted = vec![0; value.len()];
    convert(&set, &value, &set, &mut converted);
    assert_eq!(converted, value);
}

#[test]
fn what_is_no_btf_is_refused() {
    let btf = Writer::default().finish();
    assert!(Types::parse(&btf).is_some_and(|types| types.shape(0).is_none() && types.shape(1).is_none()));
    for length in 0..btf.len() {
        let _ = Types::parse(&btf[..length]).map(|types| types.shape(1));
    }
    assert!(Types::parse(b"no BTF at all, but text").is_none());
}
