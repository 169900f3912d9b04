# Applied, updated and destroyed by opentofu.py.

terraform {
  required_providers {
    aws = { source = "registry.terraform.io/hashicorp/aws" }
  }
}

variable "endpoint" { type = string }
variable "tags" { type = map(string) }
variable "action" { type = string }

provider "aws" {
  s3_use_path_style = true
  max_retries       = 1

  # The provider sends S3 Control requests to ACCOUNT.s3control.test. The test has no DNS record for
  # that name, so it uses the server as the HTTP proxy for it.
  http_proxy = var.endpoint
  endpoints {
    iam       = var.endpoint
    s3        = var.endpoint
    s3control = "http://s3control.test"
    sts       = var.endpoint
  }

  default_tags { tags = var.tags }
}

resource "aws_s3_bucket" "data" {
  bucket        = "opentofu-data"
  force_destroy = true
  tags          = { own = "bucket" }
}

resource "aws_s3_bucket_versioning" "data" {
  bucket = aws_s3_bucket.data.id
  versioning_configuration { status = "Enabled" }
}

resource "aws_s3_object" "readme" {
  bucket  = aws_s3_bucket_versioning.data.id
  key     = "readme"
  content = var.action
}

resource "aws_iam_policy" "data" {
  name = "opentofu-data"
  policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Action = var.action, Resource = "${aws_s3_bucket.data.arn}/*" }]
  })
}

resource "aws_iam_user" "app" {
  name          = "opentofu-app"
  force_destroy = true
}

resource "aws_iam_user_policy_attachment" "app" {
  user       = aws_iam_user.app.name
  policy_arn = aws_iam_policy.data.arn
}

resource "aws_iam_openid_connect_provider" "sso" {
  url             = "https://opentofu.example"
  client_id_list  = ["app"]
  thumbprint_list = ["0123456789012345678901234567890123456789"]
}

resource "aws_iam_role" "staff" {
  name        = "opentofu-staff"
  description = var.action
  assume_role_policy = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Effect    = "Allow"
      Action    = "sts:AssumeRoleWithWebIdentity"
      Principal = { Federated = aws_iam_openid_connect_provider.sso.arn }
    }]
  })
}
