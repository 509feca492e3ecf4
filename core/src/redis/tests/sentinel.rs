//! A sentinel that always names the same primary, and answers at once.

use core::task::Poll;
use std::collections::VecDeque;
use std::io::Read as _;
use std::vec::Vec;

use super::server::take_command;
use crate::connection::ConnectionConfig;
use crate::redis::{NodeAddress, Routing};

#[derive(Default)]
pub(super) struct Sentinel {
    pub(super) is_selected: bool,
    pub(super) replies: VecDeque<u8>,
}

impl Sentinel {
    pub(super) fn routing() -> Routing {
        let address = NodeAddress::new("sentinel", 26379);
        Routing::sentinel([address], "main", ConnectionConfig::default())
    }

    pub(super) fn read(&mut self, buffer: &mut [u8]) -> Poll<usize> {
        match self.replies.read(buffer).unwrap() {
            0 => Poll::Pending,
            count => Poll::Ready(count),
        }
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> usize {
        let mut input = bytes.to_vec();
        while let Some(command) = take_command(&mut input) {
            let words = Vec::from_iter(command.iter().map(|it| str::from_utf8(it).unwrap()));
            let reply = match words[..] {
                ["HELLO", ..] => "%2\r\n+proto\r\n:3\r\n+mode\r\n+sentinel\r\n",
                ["SUBSCRIBE", ..] => ">3\r\n$9\r\nsubscribe\r\n$1\r\n+\r\n:1\r\n",
                [_, "MASTER", _] => "%1\r\n$12\r\nconfig-epoch\r\n$1\r\n0\r\n",
                [_, "GET-MASTER-ADDR-BY-NAME", _] => "*2\r\n$2\r\ndb\r\n$4\r\n6379\r\n",
                _ => "*0\r\n",
            };
            self.replies.extend(reply.bytes());
        }
        assert!(input.is_empty());
        bytes.len()
    }
}
