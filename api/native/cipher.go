package native

import (
	"io"

	"github.com/spike-ha/spike-ha/api"
)

func (h *handlers) encryptStream(x *api.Exchange) error {
	return x.Stream(func(dst io.Writer, src io.Reader) error {
		encrypter, err := h.Store.EncryptStream(x.Context(), x.Request, dst)
		if err != nil {
			return err
		}
		if err := api.CopyAndWipe(encrypter, src); err != nil {
			return err
		}
		return encrypter.Close()
	})
}

func (h *handlers) decryptStream(x *api.Exchange) error {
	return x.Stream(func(dst io.Writer, src io.Reader) error {
		plaintext, err := h.Store.DecryptStream(x.Context(), x.Request, src)
		if err != nil {
			return err
		}
		return api.CopyAndWipe(dst, plaintext)
	})
}
