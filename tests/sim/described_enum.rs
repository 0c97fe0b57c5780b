//! A macro for enums that list and describe their own variants. A separately maintained list could miss one.

macro_rules! listed {
    ($(#[$about:meta])* $name:ident { $($variant:ident = $words:literal,)* }) => {
        $(#[$about])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum $name {
            $(#[doc = $words] $variant,)*
        }

        impl $name {
            /// All variants, in declaration order.
            pub(crate) const ALL: &'static [Self] = &[$(Self::$variant,)*];

            /// Returns the variant's description.
            pub(crate) const fn words(self) -> &'static str {
                match self {
                    $(Self::$variant => $words,)*
                }
            }
        }
    };
}

pub(crate) use listed;
