package recoveryfile

// PassphraseOf is NewPassphraseRecipient with a smaller work factor, so that tests are fast.
var PassphraseOf = newScryptRecipient
