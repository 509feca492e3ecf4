//! A tree represents a reply and owns its bytes. The tests generate random trees, and convert
//! parsed values into trees to compare them.

use proptest::collection::vec;
use proptest::prelude::*;
use tenure_core::resp::Value;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tree {
    Simple(Vec<u8>),
    Error(Vec<u8>),
    Int(i64),
    Bulk(Vec<u8>),
    Null,
    Bool(bool),
    /// The bits of a double. Unlike `f64`, they can be sorted. All NaNs have the same bits.
    Double(u64),
    BigNumber(Vec<u8>),
    BulkError(Vec<u8>),
    Verbatim([u8; 3], Vec<u8>),
    Array(Vec<Tree>),
    Set(Vec<Tree>),
    Push(Vec<Tree>),
    Map(Vec<(Tree, Tree)>),
    /// A value with attributes. Parsed values never have this form, because the parser skips
    /// attributes.
    WithAttributes(Vec<(Tree, Tree)>, Box<Tree>),
    /// A value of a type that only redis-protocol supports.
    Unsupported,
}

impl Tree {
    /// Converts a parsed value, with everything inside it.
    pub(crate) fn of(value: Value<'_>) -> Self {
        match value {
            Value::Simple(text) => Self::Simple(text.to_vec()),
            Value::Error(text) => Self::Error(text.to_vec()),
            Value::Int(number) => Self::Int(number),
            Value::Bulk(bytes) => Self::Bulk(bytes.to_vec()),
            Value::Null => Self::Null,
            Value::Bool(boolean) => Self::Bool(boolean),
            Value::Double(number) => Self::double(number),
            Value::BigNumber(digits) => Self::BigNumber(digits.to_vec()),
            Value::BulkError(text) => Self::BulkError(text.to_vec()),
            Value::Verbatim { format, text } => Self::Verbatim(format, text.to_vec()),
            Value::Array(items) => Self::Array(items.iter().map(Self::of).collect()),
            Value::Set(items) => Self::Set(items.iter().map(Self::of).collect()),
            Value::Push(items) => Self::Push(items.iter().map(Self::of).collect()),
            Value::Map(items) => {
                let pairs = items.pairs();
                Self::Map(
                    pairs
                        .map(|(key, value)| (Self::of(key), Self::of(value)))
                        .collect(),
                )
            }
        }
    }

    pub(crate) fn double(number: f64) -> Self {
        Self::Double(if number.is_nan() {
            f64::NAN.to_bits()
        } else {
            number.to_bits()
        })
    }

    /// Encodes the tree in the simplest form that the specification allows.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Simple(text) => write_line(b'+', text, out),
            Self::Error(text) => write_line(b'-', text, out),
            Self::Int(number) => write_line(b':', number.to_string().as_bytes(), out),
            Self::Bulk(bytes) => write_payload(b'$', bytes, out),
            Self::Null => write_line(b'_', b"", out),
            Self::Bool(boolean) => write_line(b'#', if *boolean { b"t" } else { b"f" }, out),
            Self::Double(bits) => {
                let number = f64::from_bits(*bits);
                let text = if number.is_nan() {
                    "nan".to_owned()
                } else {
                    number.to_string()
                };
                write_line(b',', text.as_bytes(), out);
            }
            Self::BigNumber(digits) => write_line(b'(', digits, out),
            Self::BulkError(text) => write_payload(b'!', text, out),
            Self::Verbatim(format, text) => {
                write_payload(b'=', &[format, b":".as_slice(), text].concat(), out)
            }
            Self::Array(items) => write_items(b'*', items, out),
            Self::Set(items) => write_items(b'~', items, out),
            Self::Push(items) => write_items(b'>', items, out),
            Self::Map(pairs) => write_pairs(b'%', pairs, out),
            Self::WithAttributes(attributes, value) => {
                write_pairs(b'|', attributes, out);
                value.write(out);
            }
            Self::Unsupported => unreachable!("only read, never made up"),
        }
    }

    pub(crate) fn bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.write(&mut out);
        out
    }

    /// Removes all attributes, at every level.
    pub(crate) fn without_attributes(self) -> Self {
        match self {
            Self::WithAttributes(_, value) => value.without_attributes(),
            other => other.map_inner(Self::without_attributes),
        }
    }

    /// Sorts maps and sets, because redis-protocol stores them in hash tables.
    pub(crate) fn sorted(self) -> Self {
        match self.map_inner(Self::sorted) {
            Self::Map(mut pairs) => {
                pairs.sort();
                Self::Map(pairs)
            }
            Self::Set(mut items) => {
                items.sort();
                Self::Set(items)
            }
            other => other,
        }
    }

    fn map_inner(self, convert: fn(Self) -> Self) -> Self {
        let map_all = |items: Vec<Self>| items.into_iter().map(convert).collect();
        match self {
            Self::Array(items) => Self::Array(map_all(items)),
            Self::Set(items) => Self::Set(map_all(items)),
            Self::Push(items) => Self::Push(map_all(items)),
            Self::Map(pairs) => Self::Map(
                pairs
                    .into_iter()
                    .map(|(key, value)| (convert(key), convert(value)))
                    .collect(),
            ),
            other => other,
        }
    }
}

fn write_line(type_byte: u8, content: &[u8], out: &mut Vec<u8>) {
    out.push(type_byte);
    out.extend_from_slice(content);
    out.extend_from_slice(b"\r\n");
}

fn write_payload(type_byte: u8, content: &[u8], out: &mut Vec<u8>) {
    write_line(type_byte, content.len().to_string().as_bytes(), out);
    out.extend_from_slice(content);
    out.extend_from_slice(b"\r\n");
}

fn write_items(type_byte: u8, items: &[Tree], out: &mut Vec<u8>) {
    write_line(type_byte, items.len().to_string().as_bytes(), out);
    items.iter().for_each(|item| item.write(out));
}

fn write_pairs(type_byte: u8, pairs: &[(Tree, Tree)], out: &mut Vec<u8>) {
    write_line(type_byte, pairs.len().to_string().as_bytes(), out);
    for (key, value) in pairs {
        key.write(out);
        value.write(out);
    }
}

/// Returns the text of a line: UTF-8 without CR and LF.
fn text() -> impl Strategy<Value = Vec<u8>> {
    "[^\r\n]{0,12}".prop_map(String::into_bytes)
}

/// Returns a value that contains no other values. Its content is random, within the rules of its
/// type.
pub(crate) fn scalar() -> impl Strategy<Value = Tree> {
    let bytes = || vec(any::<u8>(), 0..24);
    prop_oneof![
        text().prop_map(Tree::Simple),
        text().prop_map(Tree::Error),
        any::<i64>().prop_map(Tree::Int),
        (-2_i64..3).prop_map(Tree::Int),
        bytes().prop_map(Tree::Bulk),
        Just(Tree::Null),
        any::<bool>().prop_map(Tree::Bool),
        any::<f64>().prop_map(Tree::double),
        "[+-]?[0-9]{1,30}".prop_map(|digits| Tree::BigNumber(digits.into_bytes())),
        bytes().prop_map(Tree::BulkError),
        (prop_oneof![Just(*b"txt"), Just(*b"mkd")], bytes())
            .prop_map(|(format, text)| Tree::Verbatim(format, text)),
    ]
}

/// Returns random replies of RESP2. To encode them, use `reference::encode_resp2`, because
/// `Tree::write` writes the null of RESP3.
pub(crate) fn resp2_reply() -> impl Strategy<Value = Tree> {
    let leaf = prop_oneof![
        text().prop_map(Tree::Simple),
        text().prop_map(Tree::Error),
        any::<i64>().prop_map(Tree::Int),
        vec(any::<u8>(), 0..24).prop_map(Tree::Bulk),
        Just(Tree::Null),
    ];
    leaf.prop_recursive(4, 24, 5, |inner| vec(inner, 0..5).prop_map(Tree::Array))
}

/// Returns random replies of RESP3. Map keys and set members are scalars, because redis-protocol
/// cannot hash other values.
pub(crate) fn resp3_reply() -> impl Strategy<Value = Tree> {
    scalar().prop_recursive(4, 24, 5, |inner| {
        let pairs = || vec((scalar(), inner.clone()), 0..3);
        prop_oneof![
            vec(inner.clone(), 0..5).prop_map(Tree::Array),
            vec(inner.clone(), 0..5).prop_map(Tree::Push),
            vec(scalar(), 0..5).prop_map(Tree::Set),
            pairs().prop_map(Tree::Map),
            (pairs(), inner.clone())
                .prop_map(|(attributes, value)| with_attributes(attributes, value)),
        ]
    })
}

/// Returns random replies of RESP3, including those that redis-protocol cannot store.
pub(crate) fn any_resp3_reply() -> impl Strategy<Value = Tree> {
    resp3_reply().prop_recursive(2, 16, 3, |inner| {
        let pairs = || vec((inner.clone(), inner.clone()), 0..3);
        prop_oneof![
            vec(inner.clone(), 0..3).prop_map(Tree::Set),
            pairs().prop_map(Tree::Map),
            (pairs(), inner.clone())
                .prop_map(|(attributes, value)| Tree::WithAttributes(attributes, Box::new(value))),
        ]
    })
}

/// Adds attributes to a value. If the value is a null or already has attributes, returns it
/// unchanged, because redis-protocol cannot add attributes to it.
fn with_attributes(attributes: Vec<(Tree, Tree)>, value: Tree) -> Tree {
    match value {
        Tree::Null | Tree::WithAttributes(..) => value,
        value => Tree::WithAttributes(attributes, Box::new(value)),
    }
}
