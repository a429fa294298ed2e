"""What plain training on phrases needs: a tokenizer, the phrases, options and the flat weights."""

import torch
import transformers

PLAIN_SGD = {"optim": "sgd", "learning_rate": 0.5, "lr_scheduler_type": "constant"}
PLAIN_SGD |= {"max_grad_norm": 0, "use_cpu": True, "bf16": False, "disable_tqdm": True}
PLAIN_SGD |= {"logging_steps": 1, "save_strategy": "no", "report_to": []}


def weights(model):
    return torch.cat([p.detach().flatten() for p in model.parameters()])


def word_tokenizer():
    import tokenizers

    words = {"p": 0, "e": 2, **{f"w{i}": i for i in range(3, 97)}, "b": 1}
    inner = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, unk_token="p"))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=inner, pad_token="p", eos_token="e"
    )


def phrases(*lengths):
    return [" " + " ".join(f"w{3 + i * n % 90}" for i in range(n)) + " " for n in lengths]
