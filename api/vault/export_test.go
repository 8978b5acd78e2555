package vault

import "github.com/spike-ha/spike-ha/secret"

var StatusOfUnknownOutcome = statusByCode[secret.CodeOutcomeUnknown]
