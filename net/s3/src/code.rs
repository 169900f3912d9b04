//! The error codes of S3: name, status and default message, one row each.
//!
//! Invariant: a code, its status and its text are written here and nowhere else; the documentation
//! and the server's error map derive from the table. Runs on any core. Source: the AWS S3 API
//! reference, "Error responses", and the operations' own pages.

use stria_base::ErrorClass;

macro_rules! error_codes {
    (@text $name:ident) => { stringify!($name) };
    (@text $name:ident $text:literal) => { $text };
    ($($name:ident $(= $text:literal)? $status:literal $message:literal)*) => {
        /// An error code of S3.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum ErrorCode {
            $(#[doc = $message] $name,)*
        }

        impl ErrorCode {
            /// Every error code, in the order of the table below.
            pub const ALL: &'static [ErrorCode] = &[$(ErrorCode::$name,)*];

            /// The name of the error code, as it stands in the element `<Code>` of a response.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => error_codes!(@text $name $($text)?),)* }
            }

            /// The HTTP status of a response with this error code, 304 to 503.
            #[must_use]
            pub const fn status(self) -> u16 {
                match self { $(Self::$name => $status,)* }
            }

            /// The text of the element `<Message>`, unless the error has a more exact one.
            #[must_use]
            pub const fn message(self) -> &'static str {
                match self { $(Self::$name => $message,)* }
            }
        }
    };
}

error_codes! {
    AccessControlListNotSupported 400 "The bucket does not allow ACLs. Send no ACL, or enable ACLs with `aws s3api delete-bucket-ownership-controls`. A server started with `--bucket-defaults classic` creates buckets that allow them."
    AccessDenied 403 "Access Denied"
    AccessForbidden 403 "CORSResponse: This CORS request is not allowed. This is usually because the evalution of Origin, request method / Access-Control-Request-Method or Access-Control-Request-Headers are not whitelisted by the resource's CORS spec."
    AddressNotAllowed 400 "The address is not public. The operator can allow it with --egress-allow."
    AmbiguousFieldName 400 "A name in the query matches more than one field. Quote it to match its case exactly."
    AuthorizationHeaderMalformed 400 "The authorization header that you provided is not valid."
    AuthorizationQueryParametersError 400 "The authorization query parameters that you provided are not valid."
    BadDigest 400 "The Content-MD5 or checksum value that you specified did not match what the server received."
    BadRequest 400 "Bad Request"
    BucketAlreadyExists 409 "The requested bucket name is not available. The bucket namespace is shared by all users of the system. Please select a different name and try again."
    BucketAlreadyOwnedByYou 409 "Your previous request to create the named bucket succeeded and you already own it."
    BucketNotEmpty 409 "The bucket you tried to delete is not empty"
    CSVParsingError 400 "The object is not valid CSV."
    CastFailed 400 "A value cannot be converted to the required type."
    ChangesNotEnabled 409 "The bucket has no change feed. Enable it with `stria bucket changes enable`."
    ClockSkew 409 "The timestamp is too far ahead of the clock of this site."
    ConditionalRequestConflict 409 "The conditional request cannot succeed due to a conflicting operation against this resource."
    CursorExpired 410 "The changes after this cursor are no longer stored."
    EmptyRequestBody 400 "The request needs a body."
    EntityTooLarge 400 "Your proposed upload exceeds the maximum allowed size"
    EntityTooSmall 400 "Your proposed upload is smaller than the minimum allowed size"
    EvaluatorInvalidArguments 400 "The arguments of a function or operator are invalid."
    EvaluatorInvalidTimestampFormatPatternSymbol 400 "The timestamp format pattern has an invalid symbol."
    EvaluatorNegativeLimit 400 "LIMIT must not be negative."
    EvaluatorUnterminatedTimestampFormatPatternToken 400 "The timestamp format pattern has an unterminated quote."
    ExpiredToken 400 "The provided token has expired."
    ExpressionTooLong 400 "The SQL expression is longer than 256 KiB."
    HttpVersionNotSupported 505 "The HTTP version specified is not supported."
    IdMismatch 400 "The Id of the document differs from the id in the URL."
    IllegalVersioningConfigurationException 400 "The Versioning element must be specified"
    IncompleteBody 400 "You did not provide the number of bytes specified by the Content-Length HTTP header"
    IncorrectSqlFunctionArgumentType 400 "An argument of a function or operator has the wrong type."
    InsufficientStorage 507 "There is not enough free space for new data."
    IntegerOverflow 400 "The result of an arithmetic operation is out of range."
    InternalError 500 "We encountered an internal error. Please try again."
    InvalidAccessKeyId 403 "The AWS Access Key Id you provided does not exist in our records."
    InvalidArgument 400 "Invalid Argument"
    InvalidBucketAclWithBlockPublicAccessError 400 "Bucket cannot have public ACLs set with BlockPublicAccess enabled"
    InvalidBucketAclWithObjectOwnership 400 "Bucket cannot have ACLs set with ObjectOwnership's BucketOwnerEnforced setting"
    InvalidBucketName 400 "The specified bucket is not valid."
    InvalidBucketOwnerAWSAccountID 400 "The expected owner of a bucket has to be given as the id of an account"
    InvalidBucketState 409 "The request is not valid with the current state of the bucket."
    InvalidCast 400 "CAST cannot convert between these types."
    InvalidChunkSizeError 403 "Only the last chunk is allowed to have a size less than 8192 bytes"
    InvalidClientTokenId 403 "The security token included in the request is invalid."
    InvalidColumnIndex 400 "Columns are named _1, _2 and so on, unless FileHeaderInfo is USE."
    InvalidCompressionFormat 400 "CompressionType must be NONE, GZIP or BZIP2."
    InvalidConfigurationId 400 "The configuration id is not valid: it has to be the Id of the document, 1 to 64 letters, digits, dots, dashes and underscores"
    InvalidDataSource 400 "The table must be S3Object."
    InvalidDigest 400 "The Content-MD5 you specified was invalid."
    InvalidEncryptionAlgorithmError 400 "The encryption request that you specified is not valid. The valid value is AES256."
    InvalidExpressionType 400 "ExpressionType must be SQL."
    InvalidFileHeaderInfo 400 "FileHeaderInfo must be NONE, USE or IGNORE."
    InvalidJsonType 400 "The Type of JSON input must be DOCUMENT or LINES."
    InvalidLocationConstraint 400 "The specified location-constraint is not valid"
    InvalidObjectState 403 "The operation is not valid for the current state of the object."
    InvalidPart 400 "One or more of the specified parts could not be found.  The part may not have been uploaded, or the specified entity tag may not match the part's entity tag."
    InvalidPartNumber 416 "The requested partnumber is not satisfiable"
    InvalidPartOrder 400 "The list of parts was not in ascending order. Parts must be ordered by part number."
    InvalidPolicyDocument 400 "The content of the form does not meet the conditions specified in the policy document."
    InvalidQuoteFields 400 "QuoteFields must be ALWAYS or ASNEEDED."
    InvalidRange 416 "The requested range is not satisfiable"
    InvalidRedirectLocation 400 "The website redirect location must have a prefix of 'http://' or 'https://' or '/'."
    InvalidRequest 400 "Invalid Request"
    InvalidRequestParameter 400 "A parameter of the request has an invalid value."
    InvalidS3DestinationBucket 400 "The destination must be the ARN of a bucket."
    InvalidStorageClass 400 "The storage class you specified is not valid"
    InvalidTableAlias 400 "The query uses an alias that its FROM clause does not define."
    InvalidTag 400 "The tag provided was not a valid tag. This error can occur if the tag did not pass input validation."
    InvalidTargetBucketForLogging 400 "The target bucket for logging does not exist"
    InvalidTextEncoding 400 "The object is not valid UTF-8."
    InvalidToken 400 "The provided token is malformed or otherwise invalid."
    InvalidURI 400 "Couldn't parse the specified URI."
    JSONParsingError 400 "The object is not valid JSON, or a record has more than 128 levels of nesting."
    KmsNotFoundException = "KMS.NotFoundException" 400 "The key service of this server has no key of this name."
    KeyTooLongError 400 "Your key is too long"
    LedgerFrozen 503 "The ledger may have lost entries, so it accepts no writes and signs nothing. Its owner can continue it under a new key with `stria ledger resume`."
    LedgerImmutable 403 "The bucket is a ledger, whose entries cannot be changed or removed."
    LexerInvalidChar 400 "The SQL expression has an invalid character."
    LexerInvalidIONLiteral 400 "The SQL expression has an invalid literal in backticks."
    LexerInvalidLiteral 400 "The SQL expression has an invalid literal."
    LikeInvalidInputs 400 "The ESCAPE of LIKE must be one character, and may precede only itself, % and _."
    MalformedACLError 400 "The XML you provided was not well-formed or did not validate against our published schema"
    MalformedPOSTRequest 400 "The body of your POST request is not well-formed multipart/form-data."
    MalformedPolicy 400 "This policy contains invalid Json"
    MalformedTrailerError 400 "The request contained trailing data that was not well-formed or did not conform to our published schema."
    MalformedXML 400 "The XML you provided was not well-formed or did not validate against our published schema"
    MaxMessageLengthExceeded 400 "Your request was too big."
    MaxPostPreDataLengthExceededError 400 "Your POST request fields preceding the upload file were too large."
    MetadataTooLarge 400 "Your metadata headers exceed the maximum allowed metadata size"
    MethodNotAllowed 405 "The specified method is not allowed against this resource."
    MissingContentLength 411 "You must provide the Content-Length HTTP header."
    MissingHeaders 400 "The query names a column that is not in the header of the object."
    MissingRequestBodyError 400 "Request body is empty"
    MissingRequiredParameter 400 "The request lacks a required parameter."
    MissingSecurityHeader 400 "Your request was missing a required header"
    NoSuchBucket 404 "The specified bucket does not exist"
    NoSuchBucketPolicy 404 "The bucket policy does not exist"
    NoSuchCORSConfiguration 404 "The CORS configuration does not exist"
    NoSuchConfiguration 404 "The specified configuration does not exist."
    NoSuchKey 404 "The specified key does not exist."
    NoSuchLifecycleConfiguration 404 "The lifecycle configuration does not exist"
    NoSuchObjectLockConfiguration 404 "The specified object does not have a ObjectLock configuration"
    NoSuchPublicAccessBlockConfiguration 404 "The public access block configuration was not found"
    NoSuchRemote 404 "The remote does not exist."
    NoSuchSite 404 "The site does not exist."
    NoSuchSnapshot 404 "The snapshot does not exist."
    NoSuchTagSet 404 "The TagSet does not exist"
    NoSuchTier 404 "The storage class has no tier."
    NoSuchUpload 404 "The specified upload does not exist. The upload ID may be invalid, or the upload may have been aborted or completed."
    NoSuchVersion 404 "The specified version does not exist."
    NoSuchWebsiteConfiguration 404 "The specified bucket does not have a website configuration"
    NotImplemented 501 "A header you provided implies functionality that is not implemented"
    NotModified 304 "Not Modified"
    ObjectLockConfigurationNotFoundError 404 "Object Lock configuration does not exist for this bucket"
    ObjectSerializationConflict 400 "InputSerialization and OutputSerialization must each name only one format."
    OperationAborted 409 "A conflicting conditional operation is currently in progress against this resource. Please try again."
    OverMaxRecordSize 400 "A record of the input or the result is longer than 1 MiB."
    OwnershipControlsNotFoundError 404 "The bucket ownership controls were not found"
    ParquetParsingError 400 "The object is not a valid Parquet file."
    ParquetUnsupportedCompressionCodec 400 "The Parquet file uses a codec other than Snappy, gzip, Zstandard and LZ4."
    ParseAsteriskIsNotAloneInSelectList 400 "An asterisk must be the only item of the SELECT list."
    ParseExpectedDatePart 400 "The SQL expression lacks a date part."
    ParseExpectedExpression 400 "The SQL expression lacks an operand."
    ParseExpectedIdentForAlias 400 "The SQL expression lacks an alias after AS."
    ParseExpectedKeyword 400 "The SQL expression lacks a keyword."
    ParseExpectedNumber 400 "The SQL expression lacks a number."
    ParseExpectedTokenType 400 "The SQL expression lacks a token."
    ParseExpectedTypeName 400 "The SQL expression lacks a type name."
    ParseInvalidContextForWildcardInSelectList 400 "A path may have wildcards only in the FROM clause."
    ParseInvalidPathComponent 400 "The SQL expression has an invalid path."
    ParseSelectMissingFrom 400 "The SQL expression lacks a FROM clause."
    ParseUnexpectedToken 400 "The SQL expression has an unexpected token."
    ParseUnsupportedCallWithStar 400 "Only COUNT takes an asterisk as its argument."
    ParseUnsupportedSyntax 400 "The SQL expression has a clause that S3 Select does not support."
    PreconditionFailed 412 "At least one of the pre-conditions you specified did not hold"
    QuotaExceeded 403 "The request would exceed a quota."
    RemoteInUse 409 "The remote is in use."
    ReplicaChangeDenied 403 "The sender may not make this change to the version."
    ReplicationConfigurationNotFoundError 404 "The replication configuration was not found"
    RequestHeaderSectionTooLarge 400 "Your request header section exceeds the maximum allowed size."
    RequestTimeTooSkewed 403 "The difference between the request time and the current time is too large."
    RequestTimeout 400 "Your socket connection to the server was not read from or written to within the timeout period."
    RestoreAlreadyInProgress 409 "Object restore is already in progress."
    ServerSideEncryptionConfigurationNotFoundError 404 "The server side encryption configuration was not found"
    ServiceUnavailable 503 "Service is unable to handle request."
    SignatureDoesNotMatch 403 "The request signature we calculated does not match the signature you provided. Check your key and signing method."
    SiteConflict 409 "The state of the sites does not allow this change."
    SiteReadOnly 403 "This site is read-only."
    SiteRemoved 403 "The calling site has been removed."
    SlowDown 503 "Please reduce your request rate."
    SnapshotExists 409 "The bucket already has a snapshot with this name."
    TierInUse 409 "The tier still has segments."
    TooManyBuckets 400 "You have attempted to create more buckets than allowed"
    TooManyConfigurations 400 "You are attempting to create a new configuration but have already reached the 1,000-configuration limit."
    TruncatedInput 400 "The object cannot be decompressed. Check that it is complete and that CompressionType is right."
    Unauthorized 401 "The request has no valid credentials."
    UnexpectedContent 400 "This request does not support content"
    UnresolvableGrantByEmailAddress 400 "The email address you provided does not match any account on record."
    UnsupportedFunction 400 "The SQL expression calls an unknown function."
    UnsupportedParquetType 400 "The Parquet file has a type or a value that S3 Select does not support."
    UnsupportedScanRangeInput 400 "ScanRange needs Parquet, or uncompressed JSON lines or CSV without quoted record delimiters."
    UnsupportedSqlStructure 400 "The SQL expression has a structure that S3 Select does not support."
    WiderAccess 409 "The restored objects may be more widely readable than they were."
    XAmzContentSHA256Mismatch 400 "The provided 'x-amz-content-sha256' header does not match what was computed."
}

impl ErrorCode {
    /// The error code with this name; `None` when there is none. Crates that do not know this type
    /// name the S3 code of their errors as a text.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.name() == name)
    }

    /// The class of an error with this code.
    #[must_use]
    pub const fn class(self) -> ErrorClass {
        match self {
            Self::InternalError => ErrorClass::Bug,
            Self::InsufficientStorage | Self::QuotaExceeded => ErrorClass::Full,
            Self::SlowDown
            | Self::ServiceUnavailable
            | Self::OperationAborted
            | Self::ConditionalRequestConflict => ErrorClass::Retry,
            _ => ErrorClass::Client,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_sorted() {
        let sorted = ErrorCode::ALL.windows(2).all(|pair| pair[0].name() < pair[1].name());
        assert!(sorted, "keep the table in alphabetical order");
        assert_eq!(ErrorCode::from_name("NoSuchKey"), Some(ErrorCode::NoSuchKey));
        assert_eq!(ErrorCode::from_name("nosuchkey"), None);
    }

    #[test]
    fn statuses_clients_rely_on() {
        for (code, status) in [
            (ErrorCode::NoSuchKey, 404),
            (ErrorCode::NotModified, 304),
            (ErrorCode::PreconditionFailed, 412),
            (ErrorCode::ConditionalRequestConflict, 409),
            (ErrorCode::InvalidRange, 416),
            (ErrorCode::MissingContentLength, 411),
            (ErrorCode::MethodNotAllowed, 405),
            (ErrorCode::NotImplemented, 501),
            (ErrorCode::SlowDown, 503),
            (ErrorCode::BucketNotEmpty, 409),
        ] {
            assert_eq!(code.status(), status, "{}", code.name());
        }
    }
}
