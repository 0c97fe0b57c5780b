//! Expands the list of kinds into the code that is the same for every kind.

/// Takes one row per kind: `Type(key fields) in table, by_id method(Id), by_name method;`. A singleton has no key
/// fields, and both lookups are optional.
macro_rules! kinds {
    ($(
        $Kind:ident $(($($field:ident: $Field:ty),+))? in $table:ident
        $(, by_id $by_id:ident($Id:ty))?
        $(, by_name $by_name:ident)?;
    )*) => {
        /// The key of an object in the state.
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum ObjectKey {$(
            $Kind $(($($Field),+))?,
        )*}

        /// A stored object of any kind. It is cheap to clone.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        pub enum Object {$(
            $Kind(Arc<$Kind>),
        )*}

        #[derive(Debug, Clone, Default, PartialEq, Eq)]
        #[allow(unused_parens, reason = "a key is a tuple only if it has several fields")]
        pub(super) struct Tables {
            $(pub(super) $table: Table<($($($Field),+)?), $Kind>,)*
        }

        // Fails to compile if an `ObjectKind` has no row.
        const _: fn(ObjectKind) = |($(ObjectKind::$Kind)|*)| ();

        impl ObjectKey {
            pub fn kind(&self) -> ObjectKind {
                match self {
                    $(Self::$Kind { .. } => ObjectKind::$Kind,)*
                }
            }

            fn fields(&self) -> Vec<String> {
                match self {
                    $(Self::$Kind $(($($field),+))? => vec![$($($field.to_string()),+)?],)*
                }
            }
        }

        impl Object {
            pub const KINDS: &[ObjectKind] = &[$(ObjectKind::$Kind),*];

            pub fn key(&self) -> ObjectKey {
                match self {
                    $(Self::$Kind(_object) => ObjectKey::$Kind $(($(_object.$field.to_owned()),+))?,)*
                }
            }

            /// Returns the object's metadata. For a task or node, it describes the plan and not the status.
            pub fn meta(&self) -> &Meta {
                match self {
                    $(Self::$Kind(object) => &object.meta,)*
                }
            }

            #[must_use]
            pub(crate) fn with_meta(mut self, meta: Meta) -> Self {
                match &mut self {
                    $(Self::$Kind(object) => Arc::make_mut(object).meta = meta,)*
                }
                self
            }
        }

        impl Tables {
            pub(super) fn put(&mut self, object: Object) {
                match object {$(
                    Object::$Kind(object) => {
                        self.$table.put(($($(object.$field.to_owned()),+)?), object);
                    }
                )*}
            }

            pub(super) fn delete(&mut self, key: &ObjectKey) {
                match key {$(
                    ObjectKey::$Kind $(($($field),+))? => {
                        self.$table.delete(&($($($field.to_owned()),+)?));
                    }
                )*}
            }

            pub(super) fn get(&self, key: &ObjectKey) -> Option<Object> {
                match key {$(
                    ObjectKey::$Kind $(($($field),+))? => {
                        self.$table.get(&($($($field.to_owned()),+)?)).cloned().map(Object::$Kind)
                    }
                )*}
            }

            pub(super) fn iter(&self) -> impl Iterator<Item = Object> + '_ {
                std::iter::empty()$(.chain(self.$table.iter().cloned().map(Object::$Kind)))*
            }
        }

        impl State {$(
            $(
                pub fn $by_id(&self, id: $Id) -> Option<&Arc<$Kind>> {
                    self.tables.$table.get(&id)
                }

                #[doc = concat!("Returns all ", stringify!($table), ", oldest id first.")]
                pub fn $table(&self) -> impl DoubleEndedIterator<Item = &Arc<$Kind>> {
                    self.tables.$table.iter()
                }
            )?
            $(
                /// Looks up an object of this kind by its [`Object::unique_name`], ignoring case.
                pub fn $by_name(&self, name: &str) -> Option<&Arc<$Kind>> {
                    match self.named(ObjectKind::$Kind, name)? {
                        ObjectKey::$Kind(id) => self.tables.$table.get(id),
                        _ => None,
                    }
                }
            )?
        )*}

        $(
            impl From<$Kind> for Object {
                fn from(object: $Kind) -> Self {
                    Self::$Kind(Arc::new(object))
                }
            }

            impl From<Arc<$Kind>> for Object {
                fn from(object: Arc<$Kind>) -> Self {
                    Self::$Kind(object)
                }
            }
        )*
    };
}

pub(super) use kinds;
