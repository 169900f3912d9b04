//! The storage classes of S3.

macro_rules! storage_classes {
    ($($name:ident $text:literal)*) => {
        /// A storage class of S3.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
        pub enum StorageClass { #[default] $(#[doc = $text] $name,)* }

        impl StorageClass {
            /// All storage classes.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// The name of the storage class, as in `x-amz-storage-class`.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }

            /// The storage class with this name; `None` when there is none.
            #[must_use]
            pub fn from_name(name: &[u8]) -> Option<Self> {
                Self::ALL.iter().copied().find(|class| class.name().as_bytes() == name)
            }
        }
    };
}

storage_classes! {
    Standard "STANDARD"
    ReducedRedundancy "REDUCED_REDUNDANCY"
    StandardIa "STANDARD_IA"
    OnezoneIa "ONEZONE_IA"
    IntelligentTiering "INTELLIGENT_TIERING"
    Glacier "GLACIER"
    GlacierIr "GLACIER_IR"
    DeepArchive "DEEP_ARCHIVE"
    ExpressOnezone "EXPRESS_ONEZONE"
}
