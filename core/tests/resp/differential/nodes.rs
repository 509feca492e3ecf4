//! Parses RESP into nodes without validating it. The tests use the nodes to find out why the two
//! parsers disagree.

/// A value, with the values inside it.
pub(crate) struct Node {
    /// The first byte, which is the type.
    pub(crate) type_byte: u8,
    /// The content of the first line, without the byte for the type.
    pub(crate) line: Vec<u8>,
    pub(crate) payload: Vec<u8>,
    /// The elements of an aggregate. In maps, keys and values alternate.
    pub(crate) children: Vec<Node>,
    /// If this node is an attribute, the value that the attribute belongs to.
    pub(crate) value: Option<Box<Node>>,
    is_complete: bool,
}

impl Node {
    /// Parses the first value. If the value is incomplete, returns the part that exists.
    pub(crate) fn parse_first(bytes: &[u8]) -> Option<Self> {
        parse(bytes, &mut 0)
    }

    pub(crate) fn any(&self, condition: &dyn Fn(&Self) -> bool) -> bool {
        condition(self)
            || self.children.iter().any(|node| node.any(condition))
            || self.value.as_ref().is_some_and(|node| node.any(condition))
    }

    /// Returns the value without its attributes.
    pub(crate) fn without_attributes(&self) -> &Self {
        self.value
            .as_ref()
            .map_or(self, |value| value.without_attributes())
    }

    pub(crate) fn is_aggregate(&self) -> bool {
        b"*~>%".contains(&self.without_attributes().type_byte)
    }

    /// Returns the items that a hash table would store as keys: the keys of a map, or the members
    /// of a set.
    pub(crate) fn hash_keys(&self) -> Vec<&Self> {
        match self.type_byte {
            b'~' => self.children.iter().collect(),
            b'%' | b'|' => self.children.iter().step_by(2).collect(),
            _ => Vec::new(),
        }
    }
}

fn parse(bytes: &[u8], position: &mut usize) -> Option<Node> {
    let remaining_bytes = bytes.get(*position..)?;
    let type_byte = *remaining_bytes.first()?;
    let mut node = Node {
        type_byte,
        line: Vec::new(),
        payload: Vec::new(),
        children: Vec::new(),
        value: None,
        is_complete: false,
    };
    let Some(end) = remaining_bytes.windows(2).position(|pair| pair == b"\r\n") else {
        return Some(node);
    };
    *position += end + 2;
    node.line = remaining_bytes.get(1..end).unwrap_or_default().to_vec();
    node.is_complete = true;
    // If the line has no valid length, the value is a scalar or a null.
    let Some(count) = std::str::from_utf8(&node.line)
        .ok()
        .and_then(|text| text.parse::<usize>().ok())
    else {
        return Some(node);
    };
    let elements = match type_byte {
        b'$' | b'!' | b'=' => {
            if let Some(payload) = position
                .checked_add(count)
                .and_then(|end| bytes.get(*position..end))
            {
                node.payload = payload.to_vec();
                *position += count + 2;
            } else {
                node.is_complete = false;
            }
            0
        }
        b'*' | b'~' | b'>' => count,
        b'%' | b'|' => count.saturating_mul(2),
        _ => 0,
    };
    for _ in 0..elements {
        let Some(element) = parse(bytes, position) else {
            node.is_complete = false;
            break;
        };
        node.is_complete = element.is_complete;
        node.children.push(element);
        if !node.is_complete {
            break;
        }
    }
    if type_byte == b'|' && node.is_complete {
        node.value = parse(bytes, position).map(Box::new);
        node.is_complete = node.value.as_ref().is_some_and(|value| value.is_complete);
    }
    Some(node)
}
