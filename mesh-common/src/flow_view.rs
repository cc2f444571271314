//! The meanings of [`crate::flow::Flow::detail`], one type for each. The word itself is private, so that every access names one.
//!
//! | Kind of entry | View |
//! |---|---|
//! | flow to a local task; service entry of an open connection | [`ReplyRoute`] |
//! | service entry of a published port, once the client has closed | [`LastSequence`] |
//! | service entry of a client affinity | [`LastUse`] |
//! | internal entry of a masqueraded flow | [`ReplyRoute`], with the interface that it leaves by |
//! | external entry of a masqueraded flow | [`Owner`] |
//! | first fragment | [`SourcePort`] |

/// The word of an entry whose meaning depends on the entry's kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(transparent)]
pub struct Detail(u32);

impl crate::abi::Field for Detail {
    fn value(&self) -> crate::abi::Value<'_> {
        crate::abi::Value::Number(self.0.into())
    }
}

macro_rules! views {
    ($( $(#[$doc:meta])* $name:ident { $(#[$field_doc:meta])* $vis:vis $field:ident } )*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(transparent)]
        pub struct $name {
            $(#[$field_doc])*
            $vis $field: u32,
        }

        impl From<Detail> for $name {
            #[inline(always)]
            fn from(detail: Detail) -> Self {
                Self { $field: detail.0 }
            }
        }

        impl From<$name> for Detail {
            #[inline(always)]
            fn from(view: $name) -> Self {
                Self(view.$field)
            }
        }
    )*};
}

views! {
    /// Where replies go. The bits of [`crate::flow::state`] say which of its three forms it has.
    ReplyRoute { number }
    /// How far a client that has closed its connection had got.
    LastSequence {
        /// Its last TCP sequence number.
        pub sequence
    }
    /// When a client last used its affinity.
    LastUse {
        /// Seconds since boot.
        pub second
    }
    /// Who holds a SNAT port.
    Owner {
        /// Host side of the task's veth, or the loopback interface for a process of the node.
        pub ifindex
    }
    /// What later fragments lack besides the destination port.
    SourcePort { port }
}

impl ReplyRoute {
    /// Through the ingress node with this number: without `LOCAL_INGRESS`.
    #[inline(always)]
    pub const fn to_node(number: u32) -> Self {
        Self { number }
    }

    /// Out of this interface: with `LOCAL_INGRESS`, and `PUBLISHED` or `EGRESS`.
    #[inline(always)]
    pub const fn by_interface(ifindex: u32) -> Self {
        Self { number: ifindex }
    }

    /// Into the network of a VIP: with `LOCAL_INGRESS` alone.
    #[inline(always)]
    pub const fn in_network(vni: u32) -> Self {
        Self { number: vni }
    }

    /// The argument of [`Self::to_node`].
    #[inline(always)]
    pub const fn node(self) -> u32 {
        self.number
    }

    /// The argument of [`Self::by_interface`].
    #[inline(always)]
    pub const fn interface(self) -> u32 {
        self.number
    }

    /// The argument of [`Self::in_network`].
    #[inline(always)]
    pub const fn network(self) -> u32 {
        self.number
    }
}

impl SourcePort {
    /// From packet order.
    #[inline(always)]
    pub const fn new(port: [u8; 2]) -> Self {
        Self { port: u16::from_ne_bytes(port) as u32 }
    }

    /// In packet order.
    #[inline(always)]
    pub const fn bytes(self) -> [u8; 2] {
        (self.port as u16).to_ne_bytes()
    }
}
